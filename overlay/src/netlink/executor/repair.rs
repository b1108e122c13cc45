//! Repair of what other programs change in the kernel.
