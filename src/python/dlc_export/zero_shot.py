"""The prompts of zero-shot labels, as in the zero-shot-image-classification pipeline."""

TEMPLATE = "This is a photo of {}."
# Bounds the memory for a long list of labels.
BATCH_SIZE = 64


def batches_of_prompts(labels):
    for start in range(0, len(labels), BATCH_SIZE):
        yield [TEMPLATE.format(label) for label in labels[start : start + BATCH_SIZE]]
