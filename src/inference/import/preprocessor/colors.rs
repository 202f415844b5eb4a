//! The pixel values that a model takes.

use super::settings::{PreprocessingError, Settings};

/// The normalization and the channel order of a model's input. `mean` and `std` follow that channel
/// order.
pub(super) struct Colors {
    pub(super) mean: Vec<f32>,
    pub(super) std: Vec<f32>,
    pub(super) is_bgr: bool,
}

impl Colors {
    /// Returns a normalization that leaves the values and the channel order unchanged.
    pub(super) fn identity(channels: usize) -> Colors {
        Colors { mean: vec![0.0; channels], std: vec![1.0; channels], is_bgr: false }
    }

    /// Converts the mean and the standard deviation from the pixel range that `do_rescale` and
    /// `rescale_factor` give to a manifest's pixel range, 0 to 1.
    pub(super) fn rescaled(mut self, settings: &Settings) -> Result<Colors, PreprocessingError> {
        let factor = if settings.flag("do_rescale", true)? {
            settings.factor("rescale_factor", None)?.unwrap_or(1.0 / 255.0)
        } else {
            1.0
        };
        let white = (255.0 * factor) as f32;
        self.mean.iter_mut().chain(&mut self.std).for_each(|value| *value /= white);
        Ok(self)
    }

    /// Returns the values of black and of white in each channel.
    pub(super) fn bounds(&self) -> impl Iterator<Item = [f32; 2]> {
        let channels = self.mean.iter().zip(&self.std);
        channels.map(|(mean, std)| [0.0, 1.0].map(|value| (value - mean) / std))
    }

    /// Returns whether both give the same values, within one 8-bit level.
    pub(super) fn has_values_of(&self, other: &Colors) -> bool {
        self.bounds().zip(other.bounds()).all(|(own, other)| are_close(own, other))
    }

    /// Describes the values of the first channel for the user.
    pub(super) fn describe(&self) -> String {
        let bounds = self.bounds().next().unwrap_or_default();
        let [black, white] = bounds.map(|value| (value * 10.0).round() / 10.0);
        let order = if self.is_bgr { ", BGR" } else { "" };
        format!("pixel values from {black} to {white}{order}")
    }

    /// Describes all channels, so that two different normalizations never read the same.
    pub(super) fn describe_exactly(&self) -> String {
        format!("{} (mean {:.3?}, standard deviation {:.3?})", self.describe(), self.mean, self.std)
    }
}

/// Returns whether two ranges from black to white differ by at most one 8-bit level.
pub(super) fn are_close([black, white]: [f32; 2], other: [f32; 2]) -> bool {
    let level = (white - black).abs() / 254.0;
    (black - other[0]).abs() <= level && (white - other[1]).abs() <= level
}
