"""The preprocessing of ResNet-18, from its config.json, in pixels."""

CROP = 224
SHORTER_SIDE = 235
