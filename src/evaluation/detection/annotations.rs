//! Reads true boxes in the COCO format (<https://cocodataset.org/#format-data>).
//!
//! The file is streamed, and its segmentation masks, which are most of it, are not kept.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::matching::{Rectangle, TrueBox};

/// Why a file of annotations is unusable.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the annotations in {path}: {cause}")]
pub struct AnnotationsError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with the file.
    pub cause: AnnotationsProblem,
}

/// What is wrong with a file of annotations.
#[derive(Debug, thiserror::Error)]
pub enum AnnotationsProblem {
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The file is not JSON, or lacks a required field.
    #[error(
        "{0}. Give a JSON file in the COCO format, with `images` (id, file_name), `categories` \
         (id, name) and `annotations` (image_id, category_id, bbox)"
    )]
    Malformed(serde_json::Error),
    /// Two images or two categories have the same id, or two images the same file name.
    #[error("two {list} have the {field} {value}: make it unique")]
    Duplicate {
        /// The list that has the duplicate: `images` or `categories`.
        list: &'static str,
        /// The field whose value is repeated: `id` or `file_name`.
        field: &'static str,
        /// The repeated value.
        value: String,
    },
    /// A box of the image with this file name has a negative width or height.
    #[error("a box of {0:?} has a negative size: `bbox` must be [x, y, width, height]")]
    NegativeSize(String),
}

/// The true boxes of a dataset.
#[derive(Debug)]
pub struct Annotations {
    /// The sorted names of the categories. Categories with the same name are one class.
    pub(super) classes: Vec<String>,
    /// The images, sorted by id. This order breaks ties between equally confident detections.
    pub(super) images: Vec<AnnotatedImage>,
    /// The number of boxes whose image or category the file does not list. They are ignored.
    pub orphans: u64,
}

#[derive(Debug)]
pub(super) struct AnnotatedImage {
    pub(super) file: String,
    /// The width and height in pixels, if the file has them.
    pub(super) size: Option<[f64; 2]>,
    /// The image's true boxes, in the order of the annotation file.
    pub(super) boxes: Vec<TrueBox>,
}

#[derive(Deserialize)]
#[serde(expecting = "an object")]
struct CocoFile {
    images: Vec<CocoImage>,
    categories: Vec<CocoCategory>,
    annotations: Vec<CocoBox>,
}

#[derive(Deserialize)]
#[serde(expecting = "an image")]
struct CocoImage {
    id: Id,
    file_name: String,
    width: Option<f64>,
    height: Option<f64>,
}

#[derive(Deserialize)]
#[serde(expecting = "a category")]
struct CocoCategory {
    id: Id,
    name: String,
}

#[derive(Deserialize)]
#[serde(expecting = "an annotation")]
struct CocoBox {
    image_id: Id,
    category_id: Id,
    bbox: [f64; 4],
    area: Option<f64>,
    iscrowd: Option<Flag>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(untagged, expecting = "an id must be an integer or a string")]
enum Id {
    Number(i64),
    Text(Box<str>),
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Id::Number(number) => write!(formatter, "{number}"),
            Id::Text(text) => write!(formatter, "{text:?}"),
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`iscrowd` must be 0 or 1")]
enum Flag {
    Number(u8),
    Boolean(bool),
}

impl Annotations {
    /// Reads a COCO file. If an annotation has no `area`, the area of its box is used.
    ///
    /// # Errors
    /// The file is unreadable, malformed or contradicts itself.
    pub fn read(path: &Path) -> Result<Annotations, AnnotationsError> {
        let parsed = File::open(path).map_err(Into::into).and_then(Annotations::parse);
        parsed.map_err(|cause| AnnotationsError { path: path.into(), cause })
    }

    pub(super) fn parse(json: impl Read) -> Result<Annotations, AnnotationsProblem> {
        let CocoFile { images, categories, annotations } =
            serde_json::from_reader(BufReader::new(json)).map_err(|error| {
                if error.is_io() {
                    AnnotationsProblem::Unreadable(error.into())
                } else {
                    AnnotationsProblem::Malformed(error)
                }
            })?;
        let names: BTreeSet<&String> = categories.iter().map(|category| &category.name).collect();
        let classes: Vec<String> = names.into_iter().cloned().collect();
        let class_by_id = index_categories(&categories, &classes)?;
        let mut images = index_images(images)?;
        let mut orphans = 0;
        for CocoBox { image_id, category_id, bbox, area, iscrowd } in annotations {
            let Some((image, class)) = images.get_mut(&image_id).zip(class_by_id.get(&category_id))
            else {
                orphans += 1;
                continue;
            };
            let [x, y, width, height] = bbox;
            if width < 0.0 || height < 0.0 {
                return Err(AnnotationsProblem::NegativeSize(image.file.clone()));
            }
            let rectangle = Rectangle { x, y, width, height };
            image.boxes.push(TrueBox {
                class: *class,
                rectangle,
                area: area.unwrap_or(rectangle.area()),
                is_crowd: matches!(iscrowd, Some(Flag::Number(1..) | Flag::Boolean(true))),
            });
        }
        Ok(Annotations { classes, images: images.into_values().collect(), orphans })
    }

    /// Returns the index of the class with this name.
    pub(super) fn class(&self, label: &str) -> Option<usize> {
        self.classes.binary_search_by(|class| class.as_str().cmp(label)).ok()
    }
}

fn index_categories(
    categories: &[CocoCategory],
    classes: &[String],
) -> Result<HashMap<Id, usize>, AnnotationsProblem> {
    let mut class_by_id = HashMap::new();
    for CocoCategory { id, name } in categories {
        let class = classes.partition_point(|class| class < name);
        if class_by_id.insert(id.clone(), class).is_some_and(|earlier| earlier != class) {
            let value = id.to_string();
            return Err(AnnotationsProblem::Duplicate { list: "categories", field: "id", value });
        }
    }
    Ok(class_by_id)
}

fn index_images(
    images: Vec<CocoImage>,
) -> Result<BTreeMap<Id, AnnotatedImage>, AnnotationsProblem> {
    let duplicate = |field, value| AnnotationsProblem::Duplicate { list: "images", field, value };
    let mut files = BTreeSet::new();
    let mut by_id = BTreeMap::new();
    for CocoImage { id, file_name, width, height } in images {
        let file = file_name.trim_start_matches("./").to_string();
        if !files.insert(file.clone()) {
            return Err(duplicate("file_name", format!("{file:?}")));
        }
        let size = width.zip(height).map(<[f64; 2]>::from);
        if by_id.insert(id.clone(), AnnotatedImage { file, size, boxes: Vec::new() }).is_some() {
            return Err(duplicate("id", id.to_string()));
        }
    }
    Ok(by_id)
}
