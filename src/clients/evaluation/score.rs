//! The accuracy that `infer` and a job's page show, or why a dataset with true labels gets none.

use std::fmt;

use dlc_model::manifest::Training;
use dlc_types::metrics::accuracy::Accuracy;

use crate::metrics::describe_accuracy;
use crate::{Obstacle, Overlap};

/// How many of a table's labelled rows are correct.
pub struct Score {
    correct: u64,
    labelled: u64,
    /// Whether the dataset has classes that the model cannot predict.
    pub has_unknown_classes: bool,
    /// Whether these are the training's held-out counts, because the model has learned the rows.
    pub is_of_training: bool,
}

/// Why rows with true labels have no [`Score`].
#[derive(Debug, thiserror::Error)]
pub enum NoScore {
    /// The true labels belong to another task.
    #[error("the model lacks most of the dataset's classes, which `evaluate` names")]
    OtherClasses,
    /// No figure would describe one model on one dataset.
    #[error(transparent)]
    Unrepresentative(#[from] Obstacle),
}

impl Score {
    /// Judges the counts of `accuracy`. `training` is that of the model, if `train` has made it,
    /// with the addresses of the rows' dataset. Returns `None` if no row has a true label.
    ///
    /// # Errors
    /// The counts would mislead.
    pub fn new(
        accuracy: &Accuracy,
        obstacle: Option<Obstacle>,
        training: Option<(&Training, &[String])>,
    ) -> Result<Option<Score>, NoScore> {
        if accuracy.labelled == 0 {
            return Ok(None);
        }
        if let Some(obstacle) = obstacle {
            return Err(obstacle.into());
        }
        accuracy.ratio().ok_or(NoScore::OtherClasses)?;
        let counted = Score {
            correct: accuracy.correct,
            labelled: accuracy.labelled,
            has_unknown_classes: accuracy.has_unknown_classes(),
            is_of_training: false,
        };
        let Some((training, addresses)) = training else { return Ok(Some(counted)) };
        match Overlap::find(training, addresses) {
            Overlap::None => Ok(Some(counted)),
            Overlap::Same if training.held_out > 0 => Ok(Some(Score {
                correct: training.correct,
                labelled: training.held_out,
                has_unknown_classes: false,
                is_of_training: true,
            })),
            Overlap::Same | Overlap::Partial => Err(Obstacle::TrainingImages.into()),
        }
    }

    /// Returns the fraction of correct rows.
    pub fn ratio(&self) -> f64 {
        self.correct as f64 / self.labelled as f64
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |noun| describe_accuracy(self.correct, self.labelled, noun);
        if self.is_of_training {
            write!(f, "{} when the model was trained on this dataset", describe("held-out image"))
        } else {
            f.write_str(&describe("labelled image"))
        }
    }
}
