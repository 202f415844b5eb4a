//! Why a detector is refused, with the settings by which a user can resolve the ambiguity.

/// Why the outputs of a detector cannot be decoded. The message follows a list of the outputs.
#[derive(Debug, thiserror::Error)]
pub enum DetectorError {
    /// The outputs fit no known family of detectors.
    #[error(
        "They are not clearly the outputs of DETR, RT-DETR, RF-DETR, D-FINE, YOLO or torchvision. \
         Check that any labels belong to this model. The page bin/docs/reference/models.md \
         describes each layout, and the `head` of a YOLO model. If a layout fits, {}. \
         Otherwise, --task raw returns the outputs unchanged",
        how_to_declare(&[("layout", "end-to-end")])
    )]
    UnknownLayout,
    /// The matrix has one row per grid cell. In YOLOX, each box is an offset from its cell.
    #[error(
        "That is one row per grid cell, as in YOLOX, whose offsets from the cells dlc cannot \
         decode: export it with --decode_in_inference, and give its preprocessing to \
         `dlc.Model.from_onnx`. If the boxes are in pixels, as they are then and in YOLOv6, {}. \
         Otherwise, --task raw returns the outputs unchanged",
        how_to_declare(&[("layout", "yolov5")])
    )]
    Yolox,
    /// Six columns fit both final boxes and the anchors of YOLOv5 with one class.
    #[error(
        "They are not clearly final boxes, because YOLOv5 with one class has six columns too. If \
         each row has corners, a confidence and a class, {}. Otherwise, set `layout` to \"yolov5\"",
        how_to_declare(&[("layout", "end-to-end")])
    )]
    FinalOrAnchors,
    /// The matrix has as many rows as final boxes usually have, but further columns, and no task.
    #[error(
        "They are not clearly those of a known detector, and the file does not record its task. \
         They may be final boxes with an angle or keypoints. For an angle, {}. The `head` of 17 \
         keypoints is `{{ pose = [17, 3] }}`. Otherwise, --task raw returns the outputs unchanged",
        how_to_declare(&[("layout", "end-to-end"), ("head", "obb")])
    )]
    LostHead,
    /// An RT-DETR from Ultralytics has one probability per class in each box.
    #[error(
        "That is RT-DETR as earlier releases of Ultralytics export it, with a probability per \
         class, which dlc cannot decode: export it with a current release, or use --task raw"
    )]
    EarlyUltralyticsDetr,
    /// Several outputs could have the same role, such as holding the boxes. Holds one possible
    /// assignment, as pairs of a role and an output name.
    #[error("Several of them could have the same role in a detector, so name each role: {}", how_to_declare(.0))]
    Roles(Vec<(&'static str, String)>),
    /// It is unclear whether the last class of the logits means "no object", is an ordinary class,
    /// or is unused.
    #[error(
        "They are a detector's, but the labels and a test image do not clearly show what the last \
         class in {logits:?} means. The layout is \"detr\" if that class is \"no object\" in a softmax, \
         \"rt-detr\" if it is an ordinary class, and \"rf-detr\" if it is unused. If your classes \
         are numbered from 1, it is an ordinary class, and the labels need a placeholder for class \
         0. To choose, {how}",
        how = how_to_declare(&[("layout", likeliest)])
    )]
    LastClass {
        /// The name of the output.
        logits: String,
        /// The most likely value of the setting `layout`, which the message shows as its example.
        likeliest: &'static str,
    },
    /// The labels cannot belong to the logits of a DETR-like model.
    #[error(
        "They are a detector's with {logits} logits per box, but the model has {labels} labels. Give \
         each class number a label, including the unused numbers"
    )]
    LabelCount {
        /// The number of logits per box.
        logits: usize,
        /// The number of labels.
        labels: usize,
    },
    /// The boxes may come from TensorFlow, which has another order of the coordinates.
    #[error(
        "Nothing shows whether the boxes in {boxes:?} begin with x, or with y as in TensorFlow. If \
         each box is [x0, y0, x1, y1], {how}. Otherwise, use --task raw",
        how = how_to_declare(&[("layout", layout)])
    )]
    AxisOrder {
        /// The name of the output.
        boxes: String,
        /// The `layout` that the user should declare if each box is `[x0, y0, x1, y1]`.
        layout: &'static str,
    },
    /// A YOLO model has no metadata or labels that tell whether the last value of each box is a
    /// rotation angle or a class score.
    #[error(
        "The graph seems to rotate its boxes, but the file does not record its task. If the last \
         value of each box is an angle, {}. If that value is a class, set `layout` to \"yolov8\" \
         instead",
        how_to_declare(&[("head", "obb")])
    )]
    AngleOrClass,
    /// A pose model does not record the shape of its keypoints.
    #[error(
        "The file does not record the shape of its keypoints. For 17 keypoints with 3 values each, \
         write `detector = {{ head = {{ pose = [17, 3] }} }}` into a manifest NAME.toml beside \
         NAME.onnx, or pass `detector={{\"head\": {{\"pose\": [17, 3]}}}}` to `dlc.Model.from_onnx`"
    )]
    KeypointShape,
}

/// Shows `settings` as a line of a manifest, and as an argument in Python.
fn how_to_declare(settings: &[(&str, impl AsRef<str>)]) -> String {
    let mut toml = Vec::new();
    let mut python = Vec::new();
    for (key, value) in settings {
        toml.push(format!("{key} = {:?}", value.as_ref()));
        python.push(format!("{key:?}: {:?}", value.as_ref()));
    }
    format!(
        "write a line such as `detector = {{ {} }}` into a manifest NAME.toml beside NAME.onnx, or \
         pass `detector={{{}}}` to `dlc.Model.from_onnx`",
        toml.join(", "),
        python.join(", ")
    )
}
