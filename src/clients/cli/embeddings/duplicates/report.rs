//! Chooses the images of the report of `duplicates`, and finds them in the tables' datasets.

use dlc_evaluation::report::{
    GROUPS_SHOWN_MAX, Hit, MEMBERS_SHOWN_MAX, NEAR_PAIRS_SHOWN, OUTLIERS_SHOWN, ShownGroup,
    render_duplicates,
};
use dlc_evaluation::{Picture, Thumbnails};
use dlc_types::row::RowImage;

use super::DuplicatesArguments;
use super::groups::Groups;
use super::vectors::Vectors;
use crate::CommandError;
use crate::embeddings::report_images::ReportImages;
use crate::embeddings::{EmbeddingTable, Versions};

/// The table, and that of `--against`.
pub(super) struct Tables<'a> {
    pub(super) own: &'a EmbeddingTable,
    pub(super) other: Option<&'a EmbeddingTable>,
}

/// The images of both tables. Names may occur in both, so this knows which row is drawn next.
struct Images {
    own: ReportImages,
    other: ReportImages,
    is_own: std::vec::IntoIter<bool>,
}

impl Thumbnails for Images {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        let images = if self.is_own.next()? { &mut self.own } else { &mut self.other };
        images.picture(image, side)
    }
}

impl DuplicatesArguments {
    pub(super) fn render(
        &self,
        tables: Tables,
        vectors: &Vectors,
        groups: &Groups,
        headline: String,
        mut remarks: Vec<String>,
    ) -> Result<String, CommandError> {
        let cosine = |row: usize| groups.nearest[row].map_or(f32::NAN, |nearest| nearest.cosine);
        let hit = |row: &usize| Hit { file: groups.files[*row].clone(), cosine: cosine(*row) };
        let mut rows = Vec::new();
        let mut shown = Vec::new();
        for (number, members) in groups.members.iter().enumerate().take(GROUPS_SHOWN_MAX) {
            let first = &members[..members.len().min(MEMBERS_SHOWN_MAX)];
            rows.extend(first);
            let images = first.iter().map(hit).collect();
            shown.push(ShownGroup { number, size: members.len(), images });
        }
        let is_single = |row: &usize| groups.numbers[*row].is_none() && !cosine(*row).is_nan();
        let mut outliers = Vec::from_iter((0..groups.own_rows).filter(is_single));
        outliers.sort_by(|a, b| cosine(*a).total_cmp(&cosine(*b)));
        let near_pairs = find_near_pairs(groups, &outliers);
        rows.extend(near_pairs.as_flattened());
        outliers.truncate(OUTLIERS_SHOWN);
        rows.extend(&outliers);

        let is_own = |row: &usize| *row < groups.own_rows;
        let versions = |of_own: bool| -> Versions {
            let rows = rows.iter().filter(|row| is_own(row) == of_own);
            rows.filter_map(|row| Some((groups.files[*row].clone(), vectors.identities[*row]?)))
                .collect()
        };
        let (dataset, column) = (self.dataset.as_deref(), self.column.as_deref());
        let mut images = Images {
            own: tables.own.open_images(dataset, column, versions(true))?,
            other: match tables.other {
                Some(other) => other.open_images(None, None, versions(false))?,
                None => ReportImages::Nowhere,
            },
            is_own: Vec::from_iter(rows.iter().map(is_own)).into_iter(),
        };
        let first = match &self.against {
            Some(other) => format!("an image of {other}"),
            None => "the image to keep".into(),
        };
        remarks.push(format!("Each group begins with {first}. A number is a cosine."));
        if let omitted @ 1.. = groups.members.len() - shown.len() {
            remarks.push(format!("The rows in {} have {omitted} more groups.", self.out));
        }
        let summary = tables.own.summary(tables.own.model.recorded().name());
        let outliers = Vec::from_iter(outliers.iter().map(hit));
        let hits_of =
            |pair: &[usize; 2]| pair.map(|row| Hit { cosine: cosine(pair[0]), ..hit(&row) });
        let pairs = Vec::from_iter(near_pairs.iter().map(hits_of));
        Ok(render_duplicates(&mut images, &summary, headline, remarks, &shown, &pairs, &outliers))
    }
}

/// Pairs the last of `singles` with their nearest rows. They are sorted by their cosines.
fn find_near_pairs(groups: &Groups, singles: &[usize]) -> Vec<[usize; 2]> {
    let mut pairs = Vec::new();
    for &row in singles.iter().rev() {
        let nearest = groups.nearest[row].expect("the row has a cosine").row as usize;
        if !pairs.contains(&[nearest, row]) {
            pairs.push([row, nearest]);
        }
        if pairs.len() == NEAR_PAIRS_SHOWN {
            break;
        }
    }
    pairs
}
