//! Tiles for the output of a notebook's cell, which becomes a part of somebody else's page.

use askama::Template;

use super::page;
use crate::job::Thumbnails;
use crate::tile::{Figure, Size, Tile};

#[derive(Template)]
#[template(path = "gallery.html")]
struct Gallery {
    figures: Vec<Figure>,
}

/// Renders `tiles` with their style sheet. It asks `images` for the thumbnail of each tile
/// that has a picture, in order.
pub fn render_gallery(images: &mut impl Thumbnails, tiles: &[Tile]) -> String {
    page::render(&Gallery { figures: page::draw_at(images, tiles, Size::Small, page::SIDE_MIN) })
}
