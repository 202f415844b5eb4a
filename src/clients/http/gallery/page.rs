//! Puts together one page of a job's rows.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use dlc_client::{Client, ClientError};
use dlc_evaluation::tile::{Coverage, NeighborSearch, Palette, Tile};
use dlc_messages::results::FileLocation;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_types::JobId;
use dlc_types::model::OutputKind;
use dlc_types::row::Row;
use serde_json::{Value, json};

use super::census::{Census, Counts};
use super::filter::Filter;
use super::pictures::row_id;
use super::source::Source;

/// The number of rows on a page.
const PAGE_ROWS: u64 = 24;
/// The neighbors of an embedding are sought among this many rows around its page.
const NEARBY_ROWS: u64 = 2_000;
/// The maximum size of those of these rows that come before the page, and of those after it.
const NEARBY_BYTES_MAX: usize = 16 << 20;
/// Maximum number of labels whose counts are sent to the dashboard.
const LABELS_MAX: usize = 1_000;
/// The number of filters whose counts are remembered for each job.
const FILTERS_MAX: usize = 8;
/// Minimum time for which a [`Source`] is reused. One that was slow to open is reused for
/// [`IDLE_FACTOR`] times as long as that took.
const FRESH_TIME_MIN: Duration = Duration::from_secs(1);
const IDLE_FACTOR: u32 = 10;

/// Which rows a page shows.
pub(crate) struct Query {
    pub(crate) filter: Filter,
    /// The number of newer matches that come before the page.
    pub(crate) skip: u64,
    /// The number of all matches when `skip` was chosen. Matches that a running job has added since
    /// then are skipped too, so that its pages do not move.
    pub(crate) of: Option<u64>,
}

impl Query {
    /// Returns the number of rows before the page, given the number of all `matches`.
    fn skip_among(&self, matches: u64) -> u64 {
        let skip = self.skip.saturating_add(matches.saturating_sub(self.of.unwrap_or(matches)));
        skip.min(matches.saturating_sub(1))
    }
}

/// The response to a [`Query`], and what a request for its images needs.
pub(super) struct Page {
    pub(super) json: Value,
    pub(super) tiles: Vec<Tile>,
    pub(super) location: Option<FileLocation>,
}

/// What the server remembers between the requests for the pages of one job.
#[derive(Default)]
pub(super) struct JobPages {
    /// The latest source, and until when it is reused.
    source: Option<(Source, Instant)>,
    /// The most recently used census is last.
    censuses: VecDeque<Census>,
    /// Gives a label the same color on all pages.
    palette: Palette,
}

impl JobPages {
    pub(super) fn read(
        &mut self,
        client: &mut Client,
        job: JobId,
        query: &Query,
    ) -> Result<Page, ClientError> {
        let started = Instant::now();
        let (mut source, fresh_until) = match self.source.take() {
            Some(fresh @ (_, until)) if started < until => fresh,
            earlier => {
                let source = Source::open(client, job, earlier.map(|(source, _)| source))?;
                (source, Instant::now() + FRESH_TIME_MIN.max(IDLE_FACTOR * started.elapsed()))
            }
        };
        let page = self.read_source(client, &mut source, query)?;
        self.source = Some((source, fresh_until));
        Ok(page)
    }

    fn read_source(
        &mut self,
        client: &mut Client,
        source: &mut Source,
        query: &Query,
    ) -> Result<Page, ClientError> {
        let kind = source.output().kind;
        let has_labels = kind.is_classifier() || kind == OutputKind::Detection;
        let mut figures = Counts::default();
        let mut failure = None;
        if has_labels {
            let census = self.census(&Filter::default());
            figures = census.advance(client, source, u64::MAX);
            failure = census.failure().map(String::from);
        }

        // Without labels and a filter, nothing needs the rows after the page, which may be many.
        let is_lazy = !has_labels && query.filter.is_empty();
        let is_searched = is_lazy && kind == OutputKind::Embedding;
        let span = if is_searched { NEARBY_ROWS } else { PAGE_ROWS };
        let enough = if is_lazy { query.skip_among(source.row_count()) + span } else { u64::MAX };
        let census = self.census(&query.filter);
        let counts = census.advance(client, source, enough);
        let failure = failure.or(census.failure().map(String::from));
        let is_complete = census.is_complete(source);
        let is_counting = counts.is_unfinished;
        let matches = if is_lazy && !is_complete { source.row_count() } else { counts.matches };
        let skip = if is_counting { query.skip } else { query.skip_among(matches) };

        let first = if is_searched {
            skip.saturating_sub(span / 2).min(matches.saturating_sub(span))
        } else {
            skip
        };
        let mut window = Window::new(skip - first, span);
        census.visit(client, source, first, |row| window.add(row))?;
        let is_all =
            source.is_final() && !source.is_sample() && window.rows.len() as u64 == matches;
        let search = is_searched.then(|| NeighborSearch::new(&window.rows));
        let tiles = window.into_tiles(source, search.as_ref());
        let coverage = if is_all { Coverage::All } else { Coverage::Nearby };

        let is_counted = is_complete && failure.is_none();
        let total = if is_counted { counts.rows } else { source.row_count() };
        let rows = Vec::from_iter(tiles.iter().map(|tile| self.describe_tile(tile)));
        let mut json = json!({
            "final": source.is_final(),
            "counting": is_counting || figures.is_unfinished,
            "total": total,
            "pending": source.row_count().saturating_sub(total),
            "searched": counts.rows,
            "sampled": figures.rows,
            "labels": describe_labels(&figures),
            "label_count": figures.labels.len(),
            "matches": matches,
            "skip": skip,
            "page_size": PAGE_ROWS,
            "search_scope": search.map(|search| search.describe(coverage)),
            "accuracy": null,
            "unreadable": failure,
            "rows": rows,
        });
        let has_all_rows = !figures.is_unfinished && failure.is_none();
        source.add_findings(has_all_rows.then_some(&figures.accuracy), &mut json);
        Ok(Page { json, tiles, location: source.location().cloned() })
    }

    fn census(&mut self, filter: &Filter) -> &mut Census {
        let position = self.censuses.iter().position(|census| census.filter == *filter);
        let known = position.and_then(|position| self.censuses.remove(position));
        if self.censuses.len() == FILTERS_MAX {
            self.censuses.pop_front();
        }
        self.censuses.push_back(known.unwrap_or_else(|| Census::new(filter.clone())));
        self.censuses.back_mut().expect("a census was just added")
    }

    fn describe_tile(&mut self, tile: &Tile) -> Value {
        json!({
            "row": row_id(tile),
            "file": tile.image().file,
            "neighbors": Vec::from_iter(tile.neighbors().iter().map(row_id)),
            "html": tile.to_html(&mut self.palette),
        })
    }
}

/// The rows of a page, between other rows among which their neighbors are sought.
struct Window {
    rows: Vec<Row>,
    /// The position in `rows` of the page's first row.
    page_start: usize,
    /// How many rows are still to come before the page.
    before: u64,
    /// How many rows are still to come in all.
    remaining: u64,
    /// The size of the rows before the page, and then of those after it.
    nearby_bytes: usize,
}

impl Window {
    /// Prepares for up to `span` rows, of which the page comes after the first `before`.
    fn new(before: u64, span: u64) -> Window {
        Window { rows: Vec::new(), page_start: 0, before, remaining: span, nearby_bytes: 0 }
    }

    /// Adds the next row, and returns whether more are wanted.
    fn add(&mut self, row: Row) -> bool {
        let row = Row { kept: None, ..row };
        self.remaining -= 1;
        if self.before > 0 {
            self.before -= 1;
            self.nearby_bytes += row.bytes();
            if self.nearby_bytes <= NEARBY_BYTES_MAX {
                self.rows.push(row);
                self.page_start += 1;
            }
            return self.remaining > 0;
        }
        let is_on_page = ((self.rows.len() - self.page_start) as u64) < PAGE_ROWS;
        self.nearby_bytes = if is_on_page { 0 } else { self.nearby_bytes + row.bytes() };
        self.rows.push(row);
        self.remaining > 0 && self.nearby_bytes <= NEARBY_BYTES_MAX
    }

    fn into_tiles(self, source: &Source, search: Option<&NeighborSearch>) -> Vec<Tile> {
        let names = ClassNames::of_model(&source.classes);
        let page = self.rows.into_iter().enumerate().skip(self.page_start).take(PAGE_ROWS as usize);
        let mut tiles = Vec::new();
        for (position, row) in page {
            let mut tile = Tile::new(row, source.output(), &names);
            if let Some(search) = search {
                search.add_neighbors(position, &mut tile);
            }
            tiles.push(tile);
        }
        tiles
    }
}

/// Returns the number of predictions of the most frequent labels, the most frequent first.
fn describe_labels(figures: &Counts) -> Vec<Value> {
    let mut counts = Vec::from_iter(&figures.labels);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.truncate(LABELS_MAX);
    counts.into_iter().map(|(label, count)| json!({ "label": label, "count": count })).collect()
}
