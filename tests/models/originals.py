"""The answers of transformers and timm, computed as their users do, without the exporter's code.

Each function takes a model's name or directory and a list of Pillow images, and returns one result
per image.
"""

import timm
import timm.data
import torch
import transformers


def as_confidences(predictions):
    """Returns the score of each label. If classes share a label, the highest score counts."""
    ascending = sorted(predictions, key=lambda prediction: prediction["score"])
    return {prediction["label"]: prediction["score"] for prediction in ascending}


def classify(model, images):
    pipeline = transformers.pipeline("image-classification", model=model)
    return [as_confidences(pipeline(image, top_k=50)) for image in images]


def zero_shot(model, images, labels):
    pipeline = transformers.pipeline("zero-shot-image-classification", model=model)
    return [as_confidences(pipeline(image, candidate_labels=labels)) for image in images]


@torch.no_grad()
def classify_with_timm(source, images):
    """Classifies the images with the timm model `source`, which is `hf-hub:…` or `local-dir:…`."""
    model = timm.create_model(source, pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    labels = model.pretrained_cfg.get("label_names")
    if labels is None:
        labels = timm.data.ImageNetInfo().label_descriptions()
    scores = [model(transform(image)[None])[0].softmax(0).tolist() for image in images]
    return [
        as_confidences({"label": label, "score": score} for label, score in zip(labels, row))
        for row in scores
    ]


@torch.no_grad()
def embed(name, images):
    processor = transformers.AutoImageProcessor.from_pretrained(name)
    model, loading = transformers.AutoModel.from_pretrained(
        name, dtype=torch.float32, output_loading_info=True
    )
    run = getattr(model, "get_image_features", model)
    outputs = [run(**processor(images=image, return_tensors="pt")) for image in images]
    if any(key.startswith("pooler.") for key in loading["missing_keys"]):
        return [output.last_hidden_state[0, 0].tolist() for output in outputs]
    return [output.pooler_output.flatten().tolist() for output in outputs]


@torch.no_grad()
def embed_texts(name, texts):
    """Returns a unit vector per text, for CLIP or SigLIP."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModel.from_pretrained(name, dtype=torch.float32)
    is_siglip = model.config.model_type == "siglip"
    padding = {"padding": "max_length", "max_length": 64} if is_siglip else {"padding": True}
    # SigLIP 2 was trained on lower case, but its tokenizer keeps capitals.
    texts = [text.lower() for text in texts]
    tokens = tokenizer(texts, truncation=True, return_tensors="pt", **padding)
    return torch.nn.functional.normalize(model.get_text_features(**tokens).pooler_output).tolist()


def segment(model, images):
    """Returns the class of each pixel."""
    processor = transformers.AutoImageProcessor.from_pretrained(model)
    model = transformers.AutoModelForSemanticSegmentation.from_pretrained(model)
    masks = []
    for image in images:
        with torch.no_grad():
            outputs = model(**processor(images=image, return_tensors="pt"))
        masks += processor.post_process_semantic_segmentation(outputs, [image.size[::-1]])
    return [mask.numpy() for mask in masks]


@torch.no_grad()
def estimate_depth(model, images):
    """Returns each depth map at the model's own resolution."""
    processor = transformers.AutoImageProcessor.from_pretrained(model)
    model = transformers.AutoModelForDepthEstimation.from_pretrained(model)
    outputs = (model(**processor(images=image, return_tensors="pt")) for image in images)
    return [output.predicted_depth[0].numpy() for output in outputs]


def detect(model, images):
    """Returns all boxes, in the form of dlc's rows. The pipeline truncates them to whole pixels."""
    pipeline = transformers.pipeline("object-detection", model=model)
    return [
        [
            {"label": box["label"], "confidence": box["score"], "box": list(box["box"].values())}
            for box in pipeline(image, threshold=0.0)
        ]
        for image in images
    ]
