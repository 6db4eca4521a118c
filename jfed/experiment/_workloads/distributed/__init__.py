"""The workload of training on several devices: `batches` has it, `costs` measures it, and `memory` checks it."""
