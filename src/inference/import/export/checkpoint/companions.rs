//! Refuses a checkpoint that a file beside it contradicts.
//!
//! A library reads only its own files. The verification compares dlc with that library, so it
//! cannot notice what another file says.

use super::library::{Library, read_json};
use crate::conflict::Source;
use crate::directory::ModelDirectory;
use crate::export::error::ExportError;
use crate::exporters::{configured_labels, timm_settings};
use crate::file_names::CONFIG_FILES;
use crate::labels::{self, LABEL_FILES, TAGS_FILE};
use crate::preprocessor::{InputError, Sourced, read_processor_file, resolve_stated};

/// Returns the names of the files that [`check`] reads, and that no library does.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    LABEL_FILES.into_iter().chain([TAGS_FILE])
}

/// Fails if the files in `directory` contradict each other about the pixels or the labels.
pub(super) fn check(directory: &ModelDirectory, library: Library) -> Result<(), ExportError> {
    // The files below describe a model of another library.
    if library == Library::OpenClip {
        return Ok(());
    }
    if directory.has(TAGS_FILE) {
        return Err(ExportError::Tagger);
    }
    let config = read_json(directory, CONFIG_FILES[0])?;
    // A file that dlc cannot read is no evidence. The library judges its own files later.
    if let Ok(Some(own)) = configured_labels(&config) {
        let count = own.len();
        let mut lists = vec![Sourced { value: own, source: Source::File(CONFIG_FILES[0]) }];
        lists.extend(labels::read_files(directory).unwrap_or_default());
        labels::check_order(&lists, count..=count)?;
    }
    if let Some(timm) = timm_settings(&config)
        && let Ok(Some(processor)) = read_processor_file(directory)
        && let Err(InputError::Conflict(conflict)) = resolve_stated(&[processor, timm], &[None; 4])
    {
        return Err(conflict.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::export::checkpoint::{check_directory, open_directory};

    #[test]
    fn a_checkpoint_is_refused_if_a_file_beside_it_contradicts_it() {
        let refusal = |name: &str, content: &str| {
            let config = r#"{"architecture": "resnet18", "label_names": ["ant", "bee"],
                "pretrained_cfg": {"input_size": [3, 64, 64], "mean": 0.5, "std": 0.5}}"#;
            let directory = tempfile::tempdir().unwrap();
            for (name, content) in
                [("config.json", config), ("model.safetensors", ""), (name, content)]
            {
                std::fs::write(directory.path().join(name), content).unwrap();
            }
            let checked = check_directory(&open_directory(directory.path()).unwrap());
            checked.err().map(|error| error.to_string())
        };
        for (name, content) in [
            ("selected_tags.csv", "name\nant\nbee"),
            ("labels.txt", "bee\nant"),
            ("preprocessor_config.json", r#"{"image_mean": 0.4, "image_std": 0.5}"#),
        ] {
            let message = refusal(name, content).expect(name);
            assert!(message.contains(name) && message.contains(" config.json"), "{message}");
        }
        assert_eq!(refusal("labels.txt", "emmet\nbee"), None);
        assert_eq!(refusal("preprocessor_config.json", r#"{"size": 64, "crop_pct": 0.875}"#), None);
    }
}
