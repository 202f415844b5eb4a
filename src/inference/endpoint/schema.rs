//! Turns a JSON Schema into columns, and an answer into the values of those columns.
//!
//! A server may ignore the schema or some of its keywords, so each answer is validated here. A
//! validator must ignore the keywords that it does not know, so a schema with such a keyword is
//! refused. So is a schema whose values would not have one type per column.

use std::collections::{BTreeMap, BTreeSet};

use dlc_model::postprocess::answer::RESERVED_COLUMNS;
use dlc_rows::Value;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::source::kept::KeptType;
use indexmap::IndexMap;
use jsonschema::Validator;
use serde::Deserialize;
use serde_json::Value as Json;

/// The maximum nesting of lists and objects. It also ends a recursive `$ref`.
const DEPTH_MAX: usize = 10;
/// The maximum nesting of `$ref`, `allOf`, `anyOf` and `oneOf` within one value.
const INDIRECTIONS_MAX: usize = 8;
/// The maximum number of subschemas, once each `$ref` is expanded. Each task carries their types.
const SUBSCHEMAS_MAX: usize = 1_000;

/// The keywords that the validator checks, apart from those that determine a type.
const CONSTRAINTS: [&str; 12] = [
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maximum",
    "minItems",
    "minLength",
    "minimum",
    "multipleOf",
    "pattern",
    "uniqueItems",
];
/// The keywords that say nothing about the validity of an answer.
const ANNOTATIONS: [&str; 10] = [
    "$comment",
    "$id",
    "$schema",
    "default",
    "deprecated",
    "description",
    "examples",
    "readOnly",
    "title",
    "writeOnly",
];

/// Why a schema cannot describe the columns of a table.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    /// The text is not JSON, or is not a valid schema.
    #[error("it is not a valid JSON Schema: {0}")]
    Invalid(String),
    /// The schema describes something else than an object.
    #[error(
        "it must describe an object, whose `properties` become the columns: put your schema into \
         one property"
    )]
    NoObject,
    /// A property has this name, which another column has too.
    #[error("the table has another column `{0}`, and case does not count: rename the property")]
    Taken(String),
    /// A subschema has a keyword that would not be checked.
    #[error(
        "{place} has the keyword `{keyword}`, which dlc cannot check: remove it, or put it under \
         `properties` if it names a column"
    )]
    Keyword {
        /// The subschema, as a path of properties.
        place: String,
        /// The name of the keyword.
        keyword: String,
    },
    /// A subschema has no single type.
    #[error("{place} {problem}")]
    Type {
        /// The subschema, as a path of properties.
        place: String,
        /// What is wrong and what to do, as the predicate of a sentence.
        problem: &'static str,
    },
}

/// The keywords that determine a type. Unlike [`Json`], this keeps the order of the properties.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a schema that is an object")]
struct Subschema {
    #[serde(rename = "type")]
    types: Option<Json>,
    #[serde(default)]
    properties: IndexMap<String, Subschema>,
    #[serde(default)]
    required: BTreeSet<String>,
    additional_properties: Option<Json>,
    items: Option<Box<Subschema>>,
    #[serde(rename = "enum")]
    choices: Option<Vec<Json>>,
    #[serde(rename = "const")]
    constant: Option<Json>,
    #[serde(rename = "$ref")]
    reference: Option<String>,
    #[serde(default)]
    all_of: Vec<Subschema>,
    #[serde(default)]
    any_of: Vec<Subschema>,
    #[serde(default)]
    one_of: Vec<Subschema>,
    #[serde(default, rename = "$defs", alias = "definitions")]
    definitions: BTreeMap<String, Subschema>,
    #[serde(flatten)]
    others: BTreeMap<String, Json>,
}

/// Where a subschema is.
#[derive(Clone, Default)]
struct Place {
    /// The properties that lead there, such as `items[].price`.
    path: String,
    depth: usize,
    indirections: usize,
}

impl Place {
    fn below(&self, step: &str) -> Place {
        Place { path: format!("{}{step}", self.path), depth: self.depth + 1, indirections: 0 }
    }

    fn name(&self) -> String {
        match self.path.strip_prefix('.') {
            Some(path) => format!("the property `{path}`"),
            None => "the schema".into(),
        }
    }

    fn refuse<T>(&self, problem: &'static str) -> Result<T, SchemaError> {
        Err(SchemaError::Type { place: self.name(), problem })
    }
}

/// Finds the type of each subschema.
struct Typer<'a> {
    root: &'a Subschema,
    visited: usize,
    /// Whether each object so far requires all its properties and allows no others, and each
    /// subschema [has only strict keywords](has_strict_keywords).
    is_strict: bool,
}

impl Typer<'_> {
    /// Returns the type of the values that `schema` allows. Any of them may be null.
    fn type_of(&mut self, schema: &Subschema, place: &Place) -> Result<KeptType, SchemaError> {
        self.visited += 1;
        let is_deep = place.depth > DEPTH_MAX || place.indirections > INDIRECTIONS_MAX;
        if is_deep || self.visited > SUBSCHEMAS_MAX {
            return place.refuse("is recursive, or makes the schema too large: simplify it");
        }
        check_keywords(schema, place)?;
        self.is_strict &= has_strict_keywords(schema);
        let mut types = Vec::new();
        let indirect = Place { indirections: place.indirections + 1, ..place.clone() };
        let root = self.root;
        let referenced = schema.reference.as_ref().map(|name| resolve(root, name, place));
        let combined = [&schema.all_of, &schema.any_of, &schema.one_of].into_iter().flatten();
        for other in referenced.transpose()?.into_iter().chain(combined) {
            types.push(self.type_of(other, &indirect)?);
        }
        for name in type_names(schema) {
            types.push(self.named_type(name, schema, place)?);
        }
        if types.is_empty() {
            return place.refuse("has no `type`: add one");
        }
        let mut united = KeptType::Null;
        for kind in types {
            let Some(both) = unite(united, kind) else {
                return place.refuse("has several types, but a column has one: keep one, and null");
            };
            united = both;
        }
        Ok(united)
    }

    fn named_type(
        &mut self,
        name: &str,
        schema: &Subschema,
        place: &Place,
    ) -> Result<KeptType, SchemaError> {
        Ok(match (name, &schema.items) {
            ("null", _) => KeptType::Null,
            ("boolean", _) => KeptType::Boolean,
            ("integer", _) => KeptType::Integer,
            ("number", _) => KeptType::Double,
            ("string", _) => KeptType::Text,
            ("array", Some(items)) => {
                KeptType::List(self.type_of(items, &place.below("[]"))?.into())
            }
            ("array", None) => return place.refuse("is an array without `items`: add them"),
            ("object", _) => self.object_type(schema, place)?,
            _ => return place.refuse("has an unknown `type`: correct it"),
        })
    }

    fn object_type(&mut self, schema: &Subschema, place: &Place) -> Result<KeptType, SchemaError> {
        if schema.properties.is_empty() || schema.additional_properties.iter().any(Json::is_object)
        {
            return place.refuse(
                "is an object without fixed `properties`: list them, or use an array of objects",
            );
        }
        self.is_strict &= schema.additional_properties == Some(Json::Bool(false));
        let mut fields = Vec::new();
        for (name, property) in &schema.properties {
            self.is_strict &= schema.required.contains(name);
            fields.push((name.clone(), self.type_of(property, &place.below(&format!(".{name}")))?));
        }
        Ok(KeptType::Struct(fields))
    }
}

/// OpenAI's strict mode refuses `allOf`, `oneOf`, and a `$ref` beside another keyword.
fn has_strict_keywords(schema: &Subschema) -> bool {
    let has_others = !schema.others.is_empty() || !type_names(schema).is_empty();
    schema.all_of.is_empty()
        && schema.one_of.is_empty()
        && !(schema.reference.is_some() && (has_others || !schema.any_of.is_empty()))
}

fn check_keywords(schema: &Subschema, place: &Place) -> Result<(), SchemaError> {
    for keyword in schema.others.keys() {
        let is_known = CONSTRAINTS.iter().chain(&ANNOTATIONS).any(|known| known == keyword);
        if !is_known && !keyword.starts_with("x-") {
            return Err(SchemaError::Keyword { place: place.name(), keyword: keyword.clone() });
        }
    }
    Ok(())
}

fn resolve<'a>(
    root: &'a Subschema,
    name: &str,
    place: &Place,
) -> Result<&'a Subschema, SchemaError> {
    let name = name.strip_prefix("#/$defs/").or(name.strip_prefix("#/definitions/"));
    match name.and_then(|name| root.definitions.get(name)) {
        Some(definition) => Ok(definition),
        None => place.refuse("has a `$ref` that is not in the schema's `$defs`: define it there"),
    }
}

/// Returns the names of the types that `schema` declares, or else implies by its own keywords.
fn type_names(schema: &Subschema) -> Vec<&str> {
    match &schema.types {
        Some(Json::Array(names)) => {
            return names.iter().map(|name| name.as_str().unwrap_or("")).collect();
        }
        Some(name) => return vec![name.as_str().unwrap_or("")],
        None if !schema.properties.is_empty() => return vec!["object"],
        None => {}
    }
    let name_of = |value: &Json| match value {
        Json::Null => "null",
        Json::Bool(_) => "boolean",
        Json::Number(number) if number.is_i64() => "integer",
        Json::Number(_) => "number",
        Json::String(_) => "string",
        Json::Array(_) => "array",
        Json::Object(_) => "object",
    };
    schema.choices.iter().flatten().chain(&schema.constant).map(name_of).collect()
}

/// Returns the type that holds the values of both types, if there is one.
fn unite(first: KeptType, second: KeptType) -> Option<KeptType> {
    use KeptType::{Double, Integer, Null};
    match (first, second) {
        (Null, other) | (other, Null) => Some(other),
        (Integer, Double) | (Double, Integer) => Some(Double),
        (first, second) => (first == second).then_some(first),
    }
}

/// A JSON Schema whose answers fit into columns.
pub(crate) struct AnswerSchema {
    columns: Vec<(String, KeptType)>,
    validator: Validator,
    is_strict: bool,
}

impl AnswerSchema {
    pub(crate) fn parse(text: &str) -> Result<AnswerSchema, SchemaError> {
        let invalid = |error: serde_json::Error| SchemaError::Invalid(error.to_string());
        let document: Json = json::parse(text.as_bytes(), JsonKind::Message).map_err(invalid)?;
        let root: Subschema = json::parse(text.as_bytes(), JsonKind::Message).map_err(invalid)?;
        let mut typer = Typer { root: &root, visited: 0, is_strict: true };
        let KeptType::Struct(columns) = typer.type_of(&root, &Place::default())? else {
            return Err(SchemaError::NoObject);
        };
        // Spark and DuckDB ignore the case of a column's name.
        let mut taken = BTreeSet::from(RESERVED_COLUMNS.map(String::from));
        if let Some((name, _)) = columns.iter().find(|(name, _)| !taken.insert(name.to_lowercase()))
        {
            return Err(SchemaError::Taken(name.clone()));
        }
        // An older draft in `$schema` would make the validator ignore some keywords.
        let options = jsonschema::options()
            .with_draft(jsonschema::Draft::Draft202012)
            .should_validate_formats(true)
            .should_ignore_unknown_formats(false);
        let validator =
            options.build(&document).map_err(|error| SchemaError::Invalid(error.to_string()))?;
        Ok(AnswerSchema { columns, validator, is_strict: typer.is_strict })
    }

    pub(crate) fn columns(&self) -> &[(String, KeptType)] {
        &self.columns
    }

    /// Returns whether the schema suits the strict mode of OpenAI's API, which refuses any other.
    pub(crate) fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Returns one value for each column, or says why `answer` does not fit the schema.
    pub(crate) fn read(&self, answer: &str) -> Result<Vec<Value>, String> {
        let parsed = json::parse::<Json>(without_fence(answer).as_bytes(), JsonKind::Message);
        let object = parsed.map_err(|error| format!("it is not a JSON object ({error})"))?;
        if !object.is_object() {
            return Err("it is not a JSON object".into());
        }
        if let Err(error) = self.validator.validate(&object) {
            return Err(match error.instance_path().as_str() {
                "" => error.masked_with("the object").to_string(),
                path => error.masked_with(format!("the value at {path}")).to_string(),
            });
        }
        // If no property is required, any object is valid, and its content would be dropped.
        let is_empty = object.as_object().is_some_and(|fields| fields.is_empty());
        if !is_empty && self.columns.iter().all(|(name, _)| object.get(name).is_none()) {
            return Err("it has none of the schema's properties".into());
        }
        let values = convert_fields(&self.columns, &object);
        values.ok_or("it has a number that is too large, or a value of another type".into())
    }
}

/// Removes the Markdown code fence around `answer`, if there is one.
fn without_fence(answer: &str) -> &str {
    let inner = answer.trim().strip_prefix("```").and_then(|rest| rest.strip_suffix("```"));
    inner.map_or(answer, |inner| inner.trim_start_matches(char::is_alphabetic))
}

fn convert_fields(fields: &[(String, KeptType)], object: &Json) -> Option<Vec<Value>> {
    // A property that is missing is null.
    fields.iter().map(|(name, kind)| convert(kind, &object[name])).collect()
}

/// Converts a valid `value`. Returns `None` if its column cannot hold it.
fn convert(kind: &KeptType, value: &Json) -> Option<Value> {
    /// A 64-bit float holds each integer below this bound exactly.
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    Some(match (kind, value) {
        (_, Json::Null) => Value::Null,
        (KeptType::Boolean, Json::Bool(value)) => Value::Boolean(*value),
        (KeptType::Text, Json::String(text)) => Value::Text(text.clone()),
        (KeptType::Double, Json::Number(number)) => Value::Double(number.as_f64()?),
        (KeptType::Integer, Json::Number(number)) => Value::Integer(match number.as_i64() {
            Some(integer) => integer,
            // JSON Schema counts 3.0 as an integer.
            None => number.as_f64().filter(|float| float.abs() < EXACT_MAX)? as i64,
        }),
        (KeptType::List(element), Json::Array(values)) => {
            Value::List(values.iter().map(|value| convert(element, value)).collect::<Option<_>>()?)
        }
        (KeptType::Struct(fields), Json::Object(_)) => {
            Value::Struct(convert_fields(fields, value)?)
        }
        _ => return None,
    })
}
