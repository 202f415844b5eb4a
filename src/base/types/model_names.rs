//! Names of models and of their files.
//!
//! Both become part of local paths, and both come from outside: from the command line, from a
//! manifest, or from another node. A value of these types is always a single path component.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::NameError;

/// Alternative names that commands accept, each with the model that it refers to.
const ALIASES: [(&str, &str); 1] = [("resnet", "resnet50")];

/// The built-in models. Their names are reserved.
const BUILTIN: [&str; 3] = ["lenet", "resnet50", "imagenet"];

/// The name of a model: 1 to 63 of the characters `A-Z a-z 0-9 . _ -`, not starting with a dot or a
/// dash, and not an alias.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ModelName(Arc<str>);

impl ModelName {
    const LENGTH_MAX: usize = 63;

    /// Validates `name`.
    ///
    /// # Errors
    /// `name` is malformed, or is an alias.
    pub fn new(name: &str) -> Result<ModelName, NameError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        let is_valid = (1..=Self::LENGTH_MAX).contains(&name.len())
            && !name.starts_with(['.', '-'])
            && name.chars().all(is_allowed);
        if !is_valid {
            return Err(NameError::Model(name.into()));
        }
        match ALIASES.into_iter().find(|(alias, _)| *alias == name) {
            Some((alias, model)) => Err(NameError::ModelAlias { alias, model }),
            None => Ok(ModelName(name.into())),
        }
    }

    /// Validates the name of an existing model, and resolves aliases.
    ///
    /// # Errors
    /// `name` is malformed.
    pub fn resolve(name: &str) -> Result<ModelName, NameError> {
        let alias = ALIASES.into_iter().find(|(alias, _)| *alias == name);
        ModelName::new(alias.map_or(name, |(_, model)| model))
    }

    /// Validates `name` as the name of a model that a user imports or trains.
    ///
    /// # Errors
    /// As for [`ModelName::new`]; also if `name` belongs to a built-in model or ends in `.onnx`.
    pub fn for_user_model(name: &str) -> Result<ModelName, NameError> {
        let model = ModelName::new(name)?;
        if model.is_builtin() {
            return Err(NameError::BuiltinModel(name.into()));
        }
        if name.to_ascii_lowercase().ends_with(".onnx") {
            return Err(NameError::ModelLikeFile(name.into()));
        }
        Ok(model)
    }

    /// Returns whether this is a built-in model.
    pub fn is_builtin(&self) -> bool {
        BUILTIN.contains(&self.as_str())
    }

    /// Returns the file name `NAME.EXTENSION`.
    pub fn file(&self, extension: &'static str) -> ModelFile {
        ModelFile(format!("{self}.{extension}"))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ModelName {
    type Error = NameError;

    fn try_from(name: String) -> Result<ModelName, NameError> {
        ModelName::new(&name)
    }
}

impl FromStr for ModelName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<ModelName, NameError> {
        ModelName::resolve(name)
    }
}

impl fmt::Display for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// The name of a file in a model directory: a manifest or weights. It has no directory part, and
/// is not hidden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ModelFile(String);

impl ModelFile {
    const LENGTH_MAX: usize = 200;

    /// Returns whether this file belongs to a built-in model.
    pub fn is_builtin(&self) -> bool {
        self.0.rsplit_once('.').is_some_and(|(stem, _)| BUILTIN.contains(&stem))
    }

    /// Returns the part after the last dot, or an empty string if there is no dot.
    pub fn extension(&self) -> &str {
        self.0.rsplit_once('.').map_or("", |(_, extension)| extension)
    }
}

impl TryFrom<String> for ModelFile {
    type Error = NameError;

    fn try_from(name: String) -> Result<ModelFile, NameError> {
        let is_valid = (1..=Self::LENGTH_MAX).contains(&name.len())
            && !name.starts_with('.')
            && !name.contains(['/', '\\'])
            && !name.chars().any(char::is_control);
        if is_valid { Ok(ModelFile(name)) } else { Err(NameError::ModelFile(name)) }
    }
}

impl AsRef<Path> for ModelFile {
    fn as_ref(&self) -> &Path {
        self.0.as_ref()
    }
}

impl AsRef<std::ffi::OsStr> for ModelFile {
    fn as_ref(&self) -> &std::ffi::OsStr {
        self.0.as_ref()
    }
}

impl fmt::Display for ModelFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_escape_a_directory() {
        for name in ["", ".", "..", "../x/Cargo", "/etc/passwd", "a/b", "a\\b", ".hidden", "a\0"] {
            assert!(ModelName::resolve(name).is_err(), "{name:?}");
            let encoded = crate::encode(&name);
            assert!(crate::decode::<ModelName>(&encoded).is_err(), "{name:?}");
            assert!(crate::decode::<ModelFile>(&encoded).is_err(), "{name:?}");
        }
        let encoded = crate::encode(&"vit-b_16.v2");
        assert!(crate::decode::<ModelName>(&encoded).is_ok());
        assert!(crate::decode::<ModelFile>(&encoded).is_ok());
    }

    #[test]
    fn an_alias_resolves_and_is_reserved() {
        assert_eq!(ModelName::resolve("resnet"), ModelName::new("resnet50"));
        assert!(ModelName::new("resnet").is_err());
    }

    #[test]
    fn users_cannot_take_the_names_of_builtin_models_or_of_files() {
        for name in ["imagenet", "resnet", "pets.ONNX"] {
            assert!(ModelName::for_user_model(name).is_err(), "{name}");
        }
        assert!(ModelName::for_user_model("pets").is_ok());
    }
}
