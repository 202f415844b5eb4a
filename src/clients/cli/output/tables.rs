//! Renders the tables that commands print. Their layout is part of the public interface.
//!
//! A command describes each row once, as its `--json` object, and the table shows selected fields.

use dlc_os::terminal;
use dlc_types::Version;
use prettytable::format::Alignment;
use prettytable::format::consts::FORMAT_NO_LINESEP_WITH_TITLE;
use prettytable::{Cell, Row, Table};
use serde::Serialize;
use serde_json::{Value, json};

/// Width at which the cells of a transposed table wrap, if they contain spaces.
const TRANSPOSED_CELL_WIDTH: usize = 24;

/// Renders a table with centered cells and no final line break. The table is transposed if the
/// terminal is too narrow for it.
pub(crate) fn table(titles: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut lines = vec![titles.iter().map(|title| title.to_string()).collect()];
    lines.extend(rows);
    fit(&lines, terminal::width())
}

/// Renders a list of objects as a [`table`]. Each column is a pair of a title and a field name.
pub(crate) fn from_objects(objects: &impl Serialize, columns: &[(&str, &str)]) -> String {
    let (titles, fields): (Vec<&str>, Vec<&str>) = columns.iter().copied().unzip();
    let row = |object: &Value| fields.iter().map(|field| cell(&object[field])).collect();
    table(&titles, json!(objects).as_array().into_iter().flatten().map(row))
}

/// Formats a value for tables and messages. Enum variants are spelled as in `--json`.
pub(crate) fn cell(value: &impl Serialize) -> String {
    match json!(value) {
        Value::Null => String::new(),
        Value::String(text) => text,
        Value::Number(number) if number.is_f64() => {
            format!("{:.6}", number.as_f64().unwrap_or_default())
        }
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(|item| format!("'{}'", cell(item))).collect();
            format!("[{}]", items.join(", "))
        }
        other => other.to_string(),
    }
}

/// Renders `lines`, the first of which is the header, and transposes the table if it is wider than
/// `width` characters. `None` means no limit.
fn fit(lines: &[Vec<String>], width: Option<usize>) -> String {
    let table = draw(lines);
    let fits = |table: &str| {
        let first = table.lines().next().unwrap_or_default();
        width.is_none_or(|width| first.len() <= width)
    };
    let (titles, mut rows) = lines.split_first().expect("the titles");
    if fits(&table) || titles.len() == 1 {
        return table;
    }
    if rows.is_empty() {
        return draw(&transpose(titles, rows));
    }
    // If the transposed table is still too wide, split it into several.
    let mut tables = Vec::new();
    while !rows.is_empty() {
        let draw_first = |count: usize| draw(&transpose(titles, &rows[..count]));
        let more = (2..=rows.len()).take_while(|count| fits(&draw_first(*count)));
        let count = more.last().unwrap_or(1);
        tables.push(draw_first(count));
        rows = &rows[count..];
    }
    tables.join("\n")
}

fn transpose(titles: &[String], rows: &[Vec<String>]) -> Vec<Vec<String>> {
    let line = |(column, title): (usize, &String)| {
        let cells = rows.iter().map(|row| &row[column]);
        let cells = cells.map(|cell| terminal::wrap(cell, TRANSPOSED_CELL_WIDTH).join("\n"));
        std::iter::once(title.clone()).chain(cells).collect()
    };
    titles.iter().enumerate().map(line).collect()
}

/// Renders `lines`, the first of which is the header.
fn draw(lines: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.set_format(*FORMAT_NO_LINESEP_WITH_TITLE);
    for (number, line) in lines.iter().enumerate() {
        let cells = line.iter();
        let cells = cells.map(|text| Cell::new_align(text, Alignment::CENTER));
        let row = Row::new(cells.collect());
        match number {
            0 => table.set_titles(row),
            _ => drop(table.add_row(row)),
        }
    }
    table.to_string().trim_end().to_string()
}

/// Renders the `Process IDs` table.
pub(crate) fn process_ids<'a>(ids: impl IntoIterator<Item = &'a String>) -> String {
    table(&["Process IDs"], ids.into_iter().map(|id| vec![id.clone()]))
}

/// Inserts `_v` and the version number before the extension of the last component of `name`.
pub(crate) fn versioned(name: &str, version: Version) -> String {
    let base = name.rfind('/').map_or(0, |slash| slash + 1);
    // A leading dot starts a hidden file's name, not an extension.
    let dot = name[base..].rfind('.').filter(|dot| *dot > 0);
    let (stem, extension) = name.split_at(dot.map_or(name.len(), |dot| base + dot));
    format!("{stem}_v{}{extension}", version.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_centred_cells() {
        let shown = process_ids(&[
            "fa22-cs425-1902:23:04:12".to_string(),
            "fa22-cs425-1903:23:04:20".to_string(),
        ]);
        let expected = "\
+--------------------------+
|       Process IDs        |
+--------------------------+
| fa22-cs425-1902:23:04:12 |
| fa22-cs425-1903:23:04:20 |
+--------------------------+";
        assert_eq!(shown, expected);
    }

    #[test]
    fn a_table_shows_the_fields_of_objects() {
        let jobs = json!([{ "job": 7, "mean": 2.0, "nodes": ["n1", "n2"], "state": "alive", "hidden": 1 }]);
        let columns = ["job", "mean", "nodes", "state", "none"].map(|field| (field, field));
        let shown = from_objects(&jobs, &columns);
        let row = shown.lines().nth(3).unwrap();
        assert_eq!(row, "|  7  | 2.000000 | ['n1', 'n2'] | alive |      |");
    }

    #[test]
    fn a_table_is_transposed_if_the_terminal_is_too_narrow() {
        let job = |id: &str| vec![id.into(), "0.5".into(), "['n1', 'n2', 'n3', 'n4']".into()];
        let titles = ["Job ID", "mean", "nodes"].map(String::from).to_vec();
        let lines = [titles, job("0"), job("1"), job("12")];
        let wide = fit(&lines, None);
        assert_eq!(wide.lines().count(), 7);
        assert_eq!(fit(&lines, wide.lines().next().map(str::len)), wide);
        let expected = "\
+--------+--------------------------+
| Job ID |            0             |
+--------+--------------------------+
|  mean  |           0.5            |
| nodes  | ['n1', 'n2', 'n3', 'n4'] |
+--------+--------------------------+";
        let narrow = fit(&lines, Some(40));
        assert!(narrow.starts_with(expected), "{narrow}");
        assert_eq!(narrow.lines().count(), 18);
    }

    #[test]
    fn the_version_goes_before_the_extension() {
        for (name, expected) in [
            ("vm1.log", "vm1_v3.log"),
            ("plain", "plain_v3"),
            ("a.b/c", "a.b/c_v3"),
            ("d/.hidden", "d/.hidden_v3"),
            ("x.tar.gz", "x.tar_v3.gz"),
        ] {
            assert_eq!(versioned(name, Version(3)), expected);
        }
    }
}
