//! ResNet-50 v1.5, torchvision's variant, in which a bottleneck's 3 x 3 convolution has the stride.
//!
//! The layers and their names match torchvision and timm, so their weights load unchanged. See He
//! et al., "Deep Residual Learning for Image Recognition", 2015, table 1.

use dlc_model::backend::BackendError;
use tch::{TchError, Tensor};

use crate::layers::{Layer, channels_last};
use crate::module::Module;
use crate::weights::Weights;

/// Number of blocks in each stage.
const STAGES: [usize; 4] = [3, 4, 6, 3];
/// Bottleneck width in the first stage. It doubles with each stage.
const WIDTH: i64 = 64;
/// Ratio of a block's output channels to its bottleneck width.
const EXPANSION: i64 = 4;

/// A bottleneck block: 1 x 1, 3 x 3 and 1 x 1 convolutions with a residual connection.
struct Bottleneck {
    reduce: Layer,
    spatial: Layer,
    expand: Layer,
    /// The projection shortcut, or `None` for the identity.
    shortcut: Option<Layer>,
    stride: i64,
}

impl Bottleneck {
    fn load(
        weights: &mut Weights,
        name: &str,
        inputs: i64,
        width: i64,
        stride: i64,
    ) -> Result<Bottleneck, BackendError> {
        let outputs = width * EXPANSION;
        let mut fold = |convolution: &str, norm: &str, shape| {
            let [convolution, norm] = [convolution, norm].map(|part| format!("{name}.{part}"));
            Layer::load_folded(weights, &convolution, &norm, shape)
        };
        Ok(Bottleneck {
            reduce: fold("conv1", "bn1", [width, inputs, 1, 1])?,
            spatial: fold("conv2", "bn2", [width, width, 3, 3])?,
            expand: fold("conv3", "bn3", [outputs, width, 1, 1])?,
            shortcut: if inputs == outputs {
                None
            } else {
                Some(fold("downsample.0", "downsample.1", [outputs, inputs, 1, 1])?)
            },
            stride,
        })
    }

    fn forward(&self, activations: Tensor) -> Result<Tensor, TchError> {
        // The arguments of `convolve` are the input, the stride and the padding.
        let inner = self.reduce.convolve(&activations, 1, 0)?.f_relu_()?;
        let inner = self.spatial.convolve(&inner, self.stride, 1)?.f_relu_()?;
        let mut sum = self.expand.convolve(&inner, 1, 0)?;
        let residual = match &self.shortcut {
            Some(layer) => layer.convolve(&activations, self.stride, 0)?,
            None => activations,
        };
        sum.f_add_(&residual)?.f_relu_()
    }
}

pub(super) struct ResNet50 {
    stem: Layer,
    blocks: Vec<Bottleneck>,
    head: Layer,
}

impl ResNet50 {
    /// Loads the model. The number of classes is taken from the weights.
    pub(super) fn load(weights: &mut Weights) -> Result<ResNet50, BackendError> {
        let stem = Layer::load_folded(weights, "conv1", "bn1", [WIDTH, 3, 7, 7])?;
        let mut blocks = Vec::new();
        let mut inputs = WIDTH;
        for (stage, count) in STAGES.into_iter().enumerate() {
            let width = WIDTH << stage;
            for block in 0..count {
                let name = format!("layer{}.{block}", stage + 1);
                let stride = if stage > 0 && block == 0 { 2 } else { 1 };
                blocks.push(Bottleneck::load(weights, &name, inputs, width, stride)?);
                inputs = width * EXPANSION;
            }
        }
        // -1 accepts any number of classes.
        let head = Layer::load(weights, "fc", &[-1, inputs])?;
        Ok(ResNet50 { stem, blocks, head })
    }
}

impl Module for ResNet50 {
    fn embed(&self, images: &Tensor) -> Result<Tensor, TchError> {
        let activations = self.stem.convolve(&channels_last(images)?, 2, 3)?;
        // A 3 x 3 kernel with stride 2, padding 1 and dilation 1.
        let mut activations = activations.f_max_pool2d(3, 2, 1, 1, false)?.f_relu_()?;
        for block in &self.blocks {
            activations = block.forward(activations)?;
        }
        // Global average pooling over the height and the width.
        activations.f_mean_dim([2, 3].as_slice(), false, None)
    }

    fn head(&self) -> &Layer {
        &self.head
    }

    fn batch_size_max(&self) -> usize {
        4
    }
}
