//! Reads true boxes in the COCO format (<https://cocodataset.org/#format-data>).
//!
//! The file is streamed, and its segmentation masks, which are most of it, are not kept.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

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
    /// The file cannot be read, or is too large.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The file is not JSON, or lacks a required field.
    #[error(
        "{0}. Give a JSON file in the COCO format, with `images` (id, file_name), `categories` \
         (id, name) and `annotations` (image_id, category_id, bbox). A `bbox` is [x, y, width, \
         height]: dlc cannot evaluate rotated boxes, which have a fifth number"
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
    /// Whether a box has an angle, which the metric ignores.
    pub(super) has_rotated_box: bool,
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
    /// CVAT writes the angle of a box here.
    #[serde(default, deserialize_with = "has_rotation")]
    attributes: bool,
    /// Other tools write it in one of these two fields.
    #[serde(default, deserialize_with = "is_rotation")]
    rotation: bool,
    #[serde(default, deserialize_with = "is_rotation")]
    angle: bool,
}

fn has_rotation<'de, D: Deserializer<'de>>(attributes: D) -> Result<bool, D::Error> {
    Ok(turns_box(&Value::deserialize(attributes)?["rotation"]))
}

fn is_rotation<'de, D: Deserializer<'de>>(degrees: D) -> Result<bool, D::Error> {
    Ok(turns_box(&Value::deserialize(degrees)?))
}

/// Returns whether an angle in `degrees` changes what a box covers. Half a turn does not.
fn turns_box(degrees: &Value) -> bool {
    degrees.as_f64().is_some_and(|degrees| (degrees % 180.0).abs() > 0.0)
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

// `Id` and `Flag` have visitors, because `#[serde(untagged)]` would buffer a value of any size.
impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Id, D::Error> {
        deserializer.deserialize_any(IdVisitor)
    }
}

struct IdVisitor;

impl Visitor<'_> for IdVisitor {
    type Value = Id;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("an integer or a string as an id")
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Id, E> {
        Ok(Id::Number(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Id, E> {
        number.try_into().map(Id::Number).map_err(|_| E::custom("an id must be below 2^63"))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Id, E> {
        Ok(Id::Text(text.into()))
    }
}

struct Flag(bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Flag, D::Error> {
        deserializer.deserialize_any(FlagVisitor)
    }
}

struct FlagVisitor;

impl Visitor<'_> for FlagVisitor {
    type Value = Flag;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("0 or 1 as `iscrowd`")
    }

    fn visit_bool<E: Error>(self, is_set: bool) -> Result<Flag, E> {
        Ok(Flag(is_set))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Flag, E> {
        Ok(Flag(number > 0))
    }
}

impl Annotations {
    /// Reads a COCO file. If an annotation has no `area`, the area of its box is used.
    ///
    /// # Errors
    /// The file is unreadable, malformed or contradicts itself.
    pub fn read(path: &Path) -> Result<Annotations, AnnotationsError> {
        let parsed = File::open(path)
            .map(dlc_os::text::reader)
            .map_err(Into::into)
            .and_then(Annotations::parse);
        parsed.map_err(|cause| AnnotationsError { path: path.into(), cause })
    }

    pub(super) fn parse(file: impl Read) -> Result<Annotations, AnnotationsProblem> {
        let CocoFile { images, categories, annotations } = json::read(file, JsonKind::Annotations)
            .map_err(|error| {
                if error.is_io() {
                    AnnotationsProblem::Unreadable(error.into())
                } else {
                    AnnotationsProblem::Malformed(error)
                }
            })?;
        let names: BTreeSet<&String> = categories.iter().map(|category| &category.name).collect();
        let classes: Vec<String> = names.into_iter().cloned().collect();
        let class_by_id = index_categories(&categories, &classes)?;
        let (ids, mut images) = index_images(images)?;
        let mut orphans = 0;
        for CocoBox { image_id, category_id, bbox, area, iscrowd, attributes, rotation, angle } in
            annotations
        {
            let Some((image, class)) =
                ids.binary_search(&image_id).ok().zip(class_by_id.get(&category_id))
            else {
                orphans += 1;
                continue;
            };
            let image = &mut images[image];
            image.has_rotated_box |= attributes || rotation || angle;
            let [x, y, width, height] = bbox;
            if width < 0.0 || height < 0.0 {
                return Err(AnnotationsProblem::NegativeSize(image.file.clone()));
            }
            let rectangle = Rectangle { x, y, width, height };
            // The first push would reserve four boxes, and many images have only one.
            if image.boxes.is_empty() {
                image.boxes.reserve_exact(1);
            }
            image.boxes.push(TrueBox {
                class: *class,
                rectangle,
                area: area.unwrap_or(rectangle.area()),
                is_crowd: iscrowd.is_some_and(|Flag(is_set)| is_set),
            });
        }
        Ok(Annotations { classes, images, orphans })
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

/// Returns the ids of the images and the images, both sorted by id.
fn index_images(
    mut images: Vec<CocoImage>,
) -> Result<(Vec<Id>, Vec<AnnotatedImage>), AnnotationsProblem> {
    let duplicate = |field, value| AnnotationsProblem::Duplicate { list: "images", field, value };
    images.sort_unstable_by(|left, right| left.id.cmp(&right.id));
    let mut ids = Vec::with_capacity(images.len());
    let mut annotated = Vec::with_capacity(images.len());
    for CocoImage { id, file_name: mut file, width, height } in images {
        if ids.last() == Some(&id) {
            return Err(duplicate("id", id.to_string()));
        }
        file.drain(..file.len() - file.trim_start_matches("./").len());
        let size = width.zip(height).map(<[f64; 2]>::from);
        ids.push(id);
        annotated.push(AnnotatedImage { file, size, boxes: Vec::new(), has_rotated_box: false });
    }
    let mut files = Vec::from_iter(annotated.iter().map(|image| &image.file));
    files.sort_unstable();
    if let Some([file, _]) = files.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(duplicate("file_name", format!("{file:?}")));
    }
    Ok((ids, annotated))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_in_place_of_an_id_or_a_flag_is_refused_before_it_is_read() {
        for field in ["image_id", "iscrowd"] {
            let text =
                format!(r#"{{"annotations": [{{"{field}": [{}0]}}]}}"#, "0,".repeat(100_000));
            let mut unread = text.as_bytes();
            let result = Annotations::parse(&mut unread);
            assert!(matches!(result, Err(AnnotationsProblem::Malformed(_))), "{result:?}");
            assert!(unread.len() > text.len() / 2, "{field}");
        }
    }
}
