//! Reads the preprocessing of a checkpoint from its own files, and checks that a shipped graph can
//! take the result.
//!
//! The exporter would measure the preprocessing. [`crate::preprocessor`] derives the same steps
//! from the settings. Each function here fails with a reason for anything unusual, which leaves the
//! checkpoint to the exporter.

use dlc_image::{Extent, Modes, Treatment};
use dlc_model::manifest::{Filter, InputSpec};
use serde_json::Value;

use super::Library;
use crate::conflict::Source;
use crate::export::description::Description;
use crate::exporters::timm_settings;
use crate::file_names::CONFIG_FILES;
use crate::preprocessor::{Preprocessing, Sourced, is_same_class, resolve_stated};

/// The settings that name an image processor's class, in order of precedence.
const CLASS_SETTINGS: [&str; 2] = ["image_processor_type", "feature_extractor_type"];
/// The processors whose `do_convert_rgb` is on by default.
const CONVERTING_PROCESSORS: [&str; 3] =
    ["BitImageProcessor", "CLIPImageProcessor", "SiglipImageProcessor"];
/// The settings for which timm has other defaults than [`crate::preprocessor`].
const TIMM_SETTINGS: [&str; 4] = ["input_size", "interpolation", "mean", "std"];

/// Gives `description` the preprocessing of the checkpoint with this `config` and `processor` file.
pub(super) fn adopt(
    description: &mut Description,
    library: &Library,
    config: &Value,
    processor: &Value,
) -> Result<(), String> {
    let mut own = match library {
        Library::Transformers { processor: class, .. } => {
            // transformers looks here if the processor's file names no class.
            if let Some(key) = CLASS_SETTINGS.iter().find(|key| !config[key].is_null()) {
                return Err(format!("its config.json has the setting {key}"));
            }
            of_transformers(class, processor)?
        }
        Library::Timm => of_timm(config)?,
    };
    spell_as_measured(&mut own);
    check_input(&own.input, description.input())?;
    description.set_preprocessing(own);
    Ok(())
}

/// Writes `own` as the exporter would, so that the model has the same identity on both routes.
fn spell_as_measured(own: &mut Preprocessing) {
    let mut steps = own.input.steps().into_owned();
    for step in &mut steps {
        // A crop to the size of a stretched image removes nothing.
        let stretched = step.resize.and_then(|resize| resize.to).map(Extent::Pixels);
        step.window.take_if(|window| Some(window.size) == stretched);
    }
    own.input = own.input.with_steps(steps);
    for mean in &mut own.mean {
        *mean = format!("{mean:.6}").parse().expect("a formatted number is valid");
    }
    for std in &mut own.std {
        *std = format!("{std:.5e}").parse().expect("a formatted number is valid");
    }
}

/// Derives the preprocessing of a processor with these `settings`, which must have this `class`.
/// The class also decides how a detector's outputs become boxes.
fn of_transformers(class: &str, settings: &Value) -> Result<Preprocessing, String> {
    let Value::Object(mut settings) = settings.clone() else {
        return Err("it has no image processor".into());
    };
    let mut names = CLASS_SETTINGS.iter().filter_map(|key| settings.get(*key));
    if let Some(name) = names.find(|name| !name.is_null())
        && !name.as_str().is_some_and(|name| is_same_class(name, class))
    {
        return Err(format!("its processor is a {name}"));
    }
    settings.insert(CLASS_SETTINGS[0].into(), class.into());
    // Padding would need a graph with a mask, and the formats could reorder the axes.
    for key in ["pad_size", "input_data_format", "data_format"] {
        match settings.get(key) {
            None | Some(Value::Null) => {}
            Some(value) if key == "data_format" && value == "channels_first" => {}
            Some(_) => return Err(format!("it has the setting {key}")),
        }
    }
    let converts = match settings.get("do_convert_rgb") {
        None => CONVERTING_PROCESSORS.contains(&class),
        Some(Value::Null) => false,
        Some(value) => value.as_bool().ok_or("its do_convert_rgb is not true or false")?,
    };
    let mut own =
        resolve(Sourced { value: settings.into(), source: Source::File(CONFIG_FILES[1]) })?;
    if converts {
        // A pipeline drops an alpha channel before the processor gets the image. A transparent
        // color survives that, and the processor then makes it white.
        let white = Treatment::Background([u8::MAX; 3]);
        own.input.modes = Modes {
            bilevel: white,
            p_key: white,
            rgb_key: white,
            l_key: white,
            ..Modes::default()
        };
    }
    Ok(own)
}

fn of_timm(config: &Value) -> Result<Preprocessing, String> {
    let settings = timm_settings(config).ok_or("it has no pretrained_cfg")?;
    if let Some(name) = TIMM_SETTINGS.iter().find(|name| settings.value[name].is_null()) {
        return Err(format!("it lacks the setting {name}"));
    }
    if settings.value["input_size"][0] != 3 {
        return Err("it does not take three channels".into());
    }
    resolve(settings)
}

fn resolve(settings: Sourced<Value>) -> Result<Preprocessing, String> {
    // With dynamic sides, no size of the graph overrides the settings.
    resolve_stated(&[settings], &[None, Some(3), None, None]).map_err(|error| error.to_string())
}

/// Checks that a graph which was exported for the input `exported` also takes the input `own`.
fn check_input(own: &InputSpec, exported: &InputSpec) -> Result<(), String> {
    let ([step], [exported_step]) = (&own.steps[..], &exported.steps[..]) else {
        return Err("it has several steps".into());
    };
    let resize = step.resize.ok_or("it does not resize")?;
    // The other filters differ between the backends of transformers.
    if !matches!(resize.filter, Filter::Bilinear | Filter::Bicubic) {
        return Err("its filter is neither bilinear nor bicubic".into());
    }
    let fits = if exported.has_variable_size() {
        // Such a graph may need sides that are multiples of its patches.
        let multiple = exported_step.resize.and_then(|resize| resize.multiple_of);
        own.has_variable_size() && step.window.is_none() && resize.multiple_of == multiple
    } else {
        !own.has_variable_size() && [own.height, own.width] == [exported.height, exported.width]
    };
    if fits { Ok(()) } else { Err("it gives images another size".into()) }
}
