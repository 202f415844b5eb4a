//! The errors of deriving a model's preprocessing from its configuration files.

/// Why the preprocessing that a file describes cannot be reproduced.
#[derive(Debug, thiserror::Error)]
pub enum PreprocessingError {
    /// The file names a processor class that is not in our table.
    #[error(
        "the processor class {class} in {file} is not supported. The supported classes are {}, \
         each followed by ImageProcessor",
        .choices.join(", ")
    )]
    UnknownClass {
        /// The file's name.
        file: &'static str,
        /// The name of the class, in quotes.
        class: String,
        /// The supported classes.
        choices: Vec<&'static str>,
    },
    /// The file has a setting that may change the pixels in a way that we do not know.
    #[error(
        "the setting {setting:?} in {file} is unknown. The known settings are {}",
        .choices.join(", ")
    )]
    UnknownSetting {
        /// The file's name.
        file: &'static str,
        /// The name of the setting.
        setting: String,
        /// The settings that this file may have.
        choices: Vec<&'static str>,
    },
    /// A setting has an invalid value, or one that a manifest cannot express.
    #[error("the setting {setting:?} in {file} is {value}, but must be {expected}")]
    UnsupportedValue {
        /// The file's name.
        file: &'static str,
        /// The name of the setting.
        setting: &'static str,
        /// The value, as JSON.
        value: String,
        /// The supported values.
        expected: &'static str,
    },
}
