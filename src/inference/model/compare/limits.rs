//! How much a result may differ from its reference. `bin/docs/concepts/verification.md` and
//! `bin/docs/how-to/precision.md` state these limits for users.

use dlc_types::model::precision::Arithmetic;

/// The limits for one kind of comparison.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The smallest cosine similarity of two embeddings.
    pub cosine: f64,
    /// The largest difference of a label's probability.
    pub probability: f64,
    /// The largest relative error of an output whose meaning is unknown.
    pub output_error: f64,
    /// The largest difference of a box's confidence.
    pub box_confidence: f64,
    /// By how many pixels each coordinate of a box may differ. With `None`, boxes need only
    /// overlap.
    pub box_pixels: Option<f64>,
    /// The share of the boxes that may lack a counterpart, because nearly tied candidates for one
    /// object have swapped.
    pub unmatched_boxes: f64,
}

impl Limits {
    /// For an export and its original in Python, and for float32 on a GPU and on the CPU.
    pub const VERIFICATION: Limits = Limits {
        cosine: 0.999,
        probability: 0.02,
        output_error: 0.005,
        box_confidence: 0.02,
        box_pixels: Some(4.0),
        unmatched_boxes: 0.05,
    };
    const BFLOAT16: Limits = Limits {
        cosine: 0.995,
        probability: 0.15,
        output_error: 0.05,
        box_confidence: 0.15,
        box_pixels: None,
        unmatched_boxes: 0.1,
    };
    const FLOAT16: Limits = Limits { cosine: 0.999, probability: 0.03, ..Limits::BFLOAT16 };

    /// Returns how much the rows in this `arithmetic` may differ from the CPU's in float32.
    pub fn of(arithmetic: Arithmetic) -> Limits {
        match arithmetic {
            Arithmetic::Float32 => Limits::VERIFICATION,
            Arithmetic::Float16 => Limits::FLOAT16,
            Arithmetic::Bfloat16 => Limits::BFLOAT16,
        }
    }
}
