//! The state that one run of a script shares with its native functions and with its allocator.

use crate::api::{Function, Host};

/// Buffers for the commands that scripts call. The interpreter keeps them between runs, so that a short script
/// allocates none.
///
/// Invariant: each use starts by clearing its buffer, so a script sees nothing of an earlier one.
#[derive(Default)]
pub struct CallBuffers {
    /// The text of the arguments that are numbers.
    pub numbers: Vec<u8>,
    pub reply: Vec<u8>,
}

/// The state of a run. The arena's header points to it.
pub struct Context<'a> {
    pub host: &'a mut dyn Host,
    /// Whether commands reply in RESP3.
    pub resp3: bool,
    /// The budget at the start, in nanoseconds.
    pub budget: i64,
    /// The state of `math.random`, see [`seeded`](crate::libs::math::seeded).
    pub random: u64,
    pub call_buffers: CallBuffers,
    /// The functions that a library has registered, while it loads.
    pub functions: Option<Vec<Function>>,
    /// The size of the heap at the start. It holds the code, and the host is not asked for it.
    pub first_heap_bytes: usize,
    /// The size of the long texts that native functions are building outside the heap.
    pub buffer_bytes: usize,
}

impl<'a> Context<'a> {
    pub fn new(host: &'a mut dyn Host) -> Self {
        Self {
            host,
            resp3: false,
            budget: 0,
            random: 0,
            call_buffers: CallBuffers::default(),
            functions: None,
            first_heap_bytes: 0,
            buffer_bytes: 0,
        }
    }

    /// The memory that the run has taken, if its heap has this size.
    pub fn bytes_with(&self, heap_bytes: usize) -> usize {
        heap_bytes - self.first_heap_bytes + self.buffer_bytes
    }
}
