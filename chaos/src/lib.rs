//! What drills share with tests: the linearizability checker, the objects of the load, free ports, and faults of clocks and disks.
#![forbid(unsafe_code)]

pub mod linearizability;
#[doc(hidden)]
pub mod objects;
pub mod ports;
pub mod shim;
