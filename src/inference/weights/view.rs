//! The arithmetic of shapes and strides. All positions count values, and not bytes.

/// The arrangement of a tensor's values, relative to its first value.
#[derive(Clone, Debug)]
pub(crate) struct View {
    shape: Vec<u64>,
    /// The distance between neighbours along each dimension, as in PyTorch.
    strides: Vec<u64>,
}

impl View {
    /// Returns `None` unless there is one stride per dimension.
    pub(crate) fn new(shape: Vec<u64>, strides: Vec<u64>) -> Option<View> {
        (shape.len() == strides.len()).then_some(View { shape, strides })
    }

    pub(crate) fn row_major(shape: Vec<u64>) -> View {
        let mut strides = vec![0; shape.len()];
        let mut stride = 1u64;
        for (axis, &size) in shape.iter().enumerate().rev() {
            strides[axis] = stride;
            // If this saturates, the view is empty or `count` fails.
            stride = stride.saturating_mul(size);
        }
        View { shape, strides }
    }

    pub(crate) fn shape(&self) -> &[u64] {
        &self.shape
    }

    /// Returns the number of values, or `None` if it overflows.
    pub(crate) fn count(&self) -> Option<u64> {
        if self.shape.contains(&0) {
            return Some(0);
        }
        self.shape.iter().try_fold(1u64, |count, &size| count.checked_mul(size))
    }

    /// Returns the number of stored values from the view's first value to its last value, or
    /// `None` if it overflows.
    pub(crate) fn span(&self) -> Option<u64> {
        if self.shape.contains(&0) {
            return Some(0);
        }
        let mut span = 1u64;
        for (&size, &stride) in self.shape.iter().zip(&self.strides) {
            span = span.checked_add((size - 1).checked_mul(stride)?)?;
        }
        Some(span)
    }

    /// Tells whether the values are stored in row-major order without gaps.
    pub(crate) fn is_contiguous(&self) -> bool {
        let mut expected = 1u64;
        for (&size, &stride) in self.shape.iter().zip(&self.strides).rev() {
            if size != 1 && stride != expected {
                return false;
            }
            expected = expected.saturating_mul(size);
        }
        true
    }

    /// Returns the position and the view of a matrix's row, or `None` if there is no such row.
    pub(crate) fn row(&self, index: u64) -> Option<(u64, View)> {
        let &[rows, columns] = self.shape.as_slice() else { return None };
        if index >= rows {
            return None;
        }
        // The strides of an empty view are arbitrary.
        let start = if columns == 0 { 0 } else { index.checked_mul(self.strides[0])? };
        Some((start, View { shape: vec![columns], strides: vec![self.strides[1]] }))
    }

    /// Returns the position of each value, in row-major order. All positions are below
    /// [`View::span`]. There are none if the count or the span overflows.
    pub(crate) fn positions(&self) -> impl Iterator<Item = u64> {
        let count = self.span().and(self.count()).unwrap_or(0);
        let mut indices = vec![0; self.shape.len()];
        let mut next = 0;
        (0..count).map(move |_| {
            let position = next;
            for (axis, index) in indices.iter_mut().enumerate().rev() {
                if *index + 1 < self.shape[axis] {
                    *index += 1;
                    next += self.strides[axis];
                    break;
                }
                next -= *index * self.strides[axis];
                *index = 0;
            }
            position
        })
    }
}
