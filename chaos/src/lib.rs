//! What drills share with tests: the linearizability checker, free ports, and faults of clocks and disks.
#![forbid(unsafe_code)]

pub mod linearizability;
pub mod ports;
pub mod shim;
