//! The part of a report that lists the error rows.

use askama::Template;
use askama::filters::HtmlSafe;
use dlc_os::terminal::counted;
use dlc_types::row::Row;

use super::page;
use crate::job::{EndedJob, Thumbnails};
use crate::summary::RowsSummary;
use crate::tile::{Figure, Size, Tile};

const LISTED_MAX: usize = 48;

/// The first error rows, and the number of all.
#[derive(Default)]
pub(super) struct ErrorRows {
    first: Vec<Row>,
    count: u64,
}

impl ErrorRows {
    /// Reads the error rows of `job`, unless it is known to have none.
    pub(super) fn read<J: EndedJob>(job: &mut J, has_errors: bool) -> Result<ErrorRows, J::Error> {
        let mut errors = ErrorRows::default();
        if has_errors {
            job.for_each_row("listing errors", |row| {
                if row.outcome.is_error() {
                    errors.add(row);
                }
                Ok(())
            })?;
        }
        Ok(errors)
    }

    pub(super) fn add(&mut self, row: Row) {
        self.count += 1;
        if self.first.len() < LISTED_MAX {
            self.first.push(row);
        }
    }

    pub(super) fn draw(self, images: &mut impl Thumbnails, summary: &RowsSummary) -> ErrorSection {
        let names = summary.classes.names();
        let tiles = self.first.into_iter().map(|row| Tile::new(row, &summary.output, &names));
        let figures = page::draw(images, &Vec::from_iter(tiles), Size::Small);
        ErrorSection { count: self.count, unlisted: self.count - figures.len() as u64, figures }
    }
}

#[derive(Template)]
#[template(path = "errors.html")]
pub(super) struct ErrorSection {
    count: u64,
    figures: Vec<Figure>,
    unlisted: u64,
}

// Its template has escaped it, so another template must not escape it again.
impl HtmlSafe for ErrorSection {}
