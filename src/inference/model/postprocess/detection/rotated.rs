//! The geometry of rotated boxes.
//!
//! A `Plan` describes how the image was resized, cropped and padded for the model.

use dlc_image::Plan;

/// A small term that keeps the overlap of zero-area boxes finite. Ultralytics uses the same value.
const EPSILON: f64 = 1e-7;

/// A box that is rotated around its center.
#[derive(Clone, Copy)]
pub(super) struct RotatedBox {
    center: [f32; 2],
    size: [f32; 2],
    /// The rotation in radians, from the x axis toward the y axis.
    angle: f32,
}

impl RotatedBox {
    /// Rotates the axis-aligned box `[x0, y0, x1, y1]` by `angle` radians.
    pub(super) fn new([x0, y0, x1, y1]: [f32; 4], angle: f32) -> RotatedBox {
        RotatedBox { center: [x0.midpoint(x1), y0.midpoint(y1)], size: [x1 - x0, y1 - y0], angle }
    }

    /// Returns the x and y of each corner, in the order of Ultralytics' `xyxyxyxy`.
    fn corners(self) -> [[f32; 2]; 4] {
        let (sin, cos) = self.angle.sin_cos();
        let [x, y] = self.center;
        let [width, height] = self.size;
        [[0.5, 0.5], [0.5, -0.5], [-0.5, -0.5], [-0.5, 0.5]].map(|[along, across]| {
            [
                x + along * width * cos - across * height * sin,
                y + along * width * sin + across * height * cos,
            ]
        })
    }

    /// Returns the corners in pixels of the image, for a box in pixels of the input tensor.
    pub(super) fn corners_in_image(self, plan: &Plan) -> [[f32; 2]; 4] {
        if plan.stretches() {
            // The model has seen a distorted image, so its rectangle is a parallelogram here.
            return self.corners().map(|corner| plan.to_image(corner));
        }
        // The resized image's sides are rounded to whole pixels, which gives the two axes slightly
        // different scales. Like Ultralytics, we keep the angle, so that the box remains a
        // rectangle.
        let [scale_x, scale_y] = plan.scales().map(|scale| scale as f32);
        let size = [self.size[0] * scale_x, self.size[1] * scale_y];
        RotatedBox { center: plan.to_image(self.center), size, ..self }.corners()
    }

    /// Returns the normal distribution with the mean and the covariance of a uniform distribution
    /// over the box.
    pub(super) fn to_gaussian(self) -> Gaussian {
        let (sin, cos) = f64::from(self.angle).sin_cos();
        // This is the variance of a uniform distribution.
        let [along, across] = self.size.map(|side| f64::from(side).powi(2) / 12.0);
        Gaussian {
            mean: self.center.map(f64::from),
            variance_x: along * cos * cos + across * sin * sin,
            variance_y: along * sin * sin + across * cos * cos,
            covariance: (along - across) * cos * sin,
            determinant: along * across,
        }
    }
}

/// A normal distribution in two dimensions.
pub(super) struct Gaussian {
    mean: [f64; 2],
    variance_x: f64,
    variance_y: f64,
    covariance: f64,
    determinant: f64,
}

impl Gaussian {
    /// Returns the ProbIoU of two boxes, from 0 to 1: one minus the Hellinger distance of their
    /// distributions (Llerena et al., "Gaussian Bounding Boxes and Probabilistic
    /// Intersection-over-Union for Object Detection", 2021).
    pub(super) fn probabilistic_iou(&self, other: &Gaussian) -> f32 {
        let dx = self.mean[0] - other.mean[0];
        let dy = self.mean[1] - other.mean[1];
        let variance_x = self.variance_x + other.variance_x;
        let variance_y = self.variance_y + other.variance_y;
        let covariance = self.covariance + other.covariance;
        let determinant = variance_x * variance_y - covariance * covariance;

        let separation = variance_x * dy * dy + variance_y * dx * dx - 2.0 * covariance * dx * dy;
        let spread = determinant / (4.0 * (self.determinant * other.determinant).sqrt() + EPSILON);
        let bhattacharyya =
            separation / (determinant + EPSILON) / 4.0 + (spread + EPSILON).ln() / 2.0;
        let hellinger = (1.0 - (-bhattacharyya.max(0.0)).exp()).sqrt();
        1.0 - hellinger as f32
    }
}
