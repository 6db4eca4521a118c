"""Image classifiers: the CNNs of papers, ResNets, MobileNetV2 and a small ViT."""
