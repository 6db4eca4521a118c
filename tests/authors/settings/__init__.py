"""Partitions, samplers, augmentations and noise beside the executed code of their sources.

inputs       what both sides were given
summaries    the statistics of one draw, such as the size of the smallest client
draws        jfed's side of each random setting
devices      the same for selections, invitations, fleets and traces
rows         for each setting its source, and the differences that stay
stored.npz   the source's statistics for each of 200 seeds, or its outputs if it is not random; none of its code
"""
