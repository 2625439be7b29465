//! The simulated machines, and the real server on them.

pub mod admin;
pub mod canary;
pub mod context;
pub mod damage;
pub mod engine;
pub mod env;
pub mod events;
pub mod flash;
pub mod flash_faults;
pub mod flipped_bits;
pub mod lying_disk;
pub mod machine;
pub mod member;
pub mod memory;
mod placement;
pub mod process;
pub mod remains;
pub mod run;
pub mod witnesses;
