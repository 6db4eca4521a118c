// The library of jfed's CPU kernels. Python registers each name in an EXPORT with XLA.

#include "conv.h"
#include "sums.h"

EXPORT(conv_forward)
EXPORT(conv_input)
EXPORT(conv_weights)
EXPORT(pixel_sums)
