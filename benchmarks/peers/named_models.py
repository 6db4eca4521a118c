"""A hundred architectures of torchvision, timm and transformers, without weights, each with a batch of inputs."""

import importlib
from typing import Any

import torch
from torch import nn

_TORCHVISION = """alexnet convnext_tiny densenet121 efficientnet_b0 efficientnet_v2_s googlenet inception_v3 maxvit_t
mnasnet1_0 mobilenet_v2 mobilenet_v3_large mobilenet_v3_small regnet_x_400mf regnet_y_800mf resnet18 resnet50
resnext50_32x4d shufflenet_v2_x1_0 squeezenet1_1 swin_t swin_v2_t vgg11_bn vit_b_32 wide_resnet50_2 fcn_resnet50
deeplabv3_mobilenet_v3_large lraspp_mobilenet_v3_large r3d_18 mc3_18 r2plus1d_18"""
_TIMM = """beit_base_patch16_224 cait_xxs24_224 coat_lite_tiny convit_tiny convmixer_768_32 convnextv2_atto
crossvit_tiny_240 cspdarknet53 davit_tiny deit_tiny_patch16_224 dla34 dpn68 edgenext_xx_small efficientformer_l1
efficientvit_b0 ese_vovnet19b_dw fastvit_t8 fbnetc_100 focalnet_tiny_srf gcvit_xxtiny ghostnet_100 gmlp_ti16_224
hardcorenas_a hrnet_w18_small inception_next_tiny lcnet_050 levit_128s mixer_s32_224 mixnet_s mobilenetv4_conv_small
mobileone_s0 mobilevit_xxs nf_resnet26 pit_ti_224 poolformer_s12 pvt_v2_b0 repvgg_a0 res2net50_14w_8s resmlp_12_224
resnest14d rexnet_100 selecsls42b seresnet18 skresnet18 tinynet_e"""
_TRANSFORMERS = """albert bert bloom convbert deberta-v2 distilbert electra gemma gpt2 gpt_neo gpt_neox gptj llama
mistral mobilebert mpnet opt phi qwen2 roberta squeezebert hubert wav2vec2 segformer yolos"""
_OF_VIDEOS = ("r3d_18", "mc3_18", "r2plus1d_18")
_OF_SEGMENTS = ("fcn_resnet50", "deeplabv3_mobilenet_v3_large", "lraspp_mobilenet_v3_large")
_WIDTH = 512  # of language models whose usual ones are wider than 1024

NAMES = [
    f"{library}:{name}"
    for library, names in (("torchvision", _TORCHVISION), ("timm", _TIMM), ("transformers", _TRANSFORMERS))
    for name in names.split()
]


def without_weights(full_name: str) -> tuple[nn.Module, torch.Tensor]:
    """One of `NAMES` with a batch of two inputs of its usual size; a transformer has only its first two blocks."""
    library, name = full_name.split(":")
    package = importlib.import_module(library)
    if library == "timm":
        model = package.create_model(name)
        return model.eval(), torch.zeros(2, *model.default_cfg["input_size"])
    if library == "torchvision":
        options = {"weights_backbone": None} if name in _OF_SEGMENTS else {}
        shape = (3, 8, 56, 56) if name in _OF_VIDEOS else (3, 299, 299) if name == "inception_v3" else (3, 224, 224)
        return package.models.get_model(name, **options).eval(), torch.zeros(2, *shape)
    config = package.AutoConfig.for_model(name)
    sizes: dict[str, Any] = {"num_hidden_layers": 2} if name not in ("gpt_neo", "segformer") else {}
    if name == "gpt_neo":
        sizes = {"num_layers": 2, "attention_types": [[["global", "local"], 1]]}
    if getattr(config, "hidden_size", 0) > 1024:
        sizes |= {"hidden_size": _WIDTH, "intermediate_size": 4 * _WIDTH, "num_attention_heads": 8}
        sizes |= {"num_key_value_heads": 8, "vocab_size": 32_000}
    model = package.AutoModel.from_config(package.AutoConfig.for_model(name, **sizes))
    shapes = {"input_values": (2, 16_000), "pixel_values": (2, 3, 224, 224)}
    of_floats = shapes.get(model.main_input_name)
    return model.eval(), torch.zeros(of_floats) if of_floats else torch.randint(5, 1000, (2, 128))
