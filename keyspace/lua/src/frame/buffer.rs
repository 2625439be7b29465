//! The texts that native functions build outside of the interpreter's memory, and their charges.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::ptr;

use super::{Error, Frame, UNASKED_BYTES};
use crate::arena::{Ending, Header};
use crate::context::Context;

impl<'a> Frame<'a> {
    /// An empty text that counts as memory and work of the script while it grows.
    pub fn buffer(&self) -> Buffer<'a> {
        Buffer { bytes: Vec::new(), counted: 0, announced: 0, header: self.header(), call: PhantomData }
    }
}

/// A text that a native function builds.
///
/// Short pieces may be added to it directly, if [`reserve`](Buffer::reserve) follows before there are many of them.
pub struct Buffer<'a> {
    bytes: Vec<u8>,
    /// Bytes that the header counts.
    counted: usize,
    /// Bytes that [`Context::buffer_bytes`] counts.
    announced: usize,
    header: *mut Header,
    call: PhantomData<&'a mut ()>,
}

impl Buffer<'_> {
    /// Charges and counts what was added since the last call, and this many bytes that follow.
    ///
    /// # Errors
    /// The script ends if it exceeds a limit.
    pub fn reserve(&mut self, frame: &mut Frame, bytes: usize) -> Result<(), Error> {
        let grown = (self.bytes.len() + bytes).saturating_sub(self.counted);
        self.counted += grown;
        // Safety: the buffer belongs to a call, during which the arena lives. Nothing else refers to the header now.
        let fits = unsafe { (*self.header).hold(grown) };
        frame.charge(20 + grown / 8)?;
        if !fits {
            return Err(frame.end(Ending::Memory));
        }

        if self.counted > self.announced + UNASKED_BYTES { self.announce(frame) } else { Ok(()) }
    }

    /// Asks the host for the present size.
    #[cold]
    fn announce(&mut self, frame: &mut Frame) -> Result<(), Error> {
        let grown = self.counted - self.announced;
        frame.ask_host(grown)?;

        frame.context().buffer_bytes += grown;
        self.announced = self.counted;
        Ok(())
    }

    /// Appends a text of any length.
    ///
    /// # Errors
    /// If [`reserve`](Buffer::reserve) fails.
    pub fn append(&mut self, frame: &mut Frame, text: &[u8]) -> Result<(), Error> {
        self.reserve(frame, text.len())?;
        self.bytes.extend_from_slice(text);
        Ok(())
    }

    /// Appends a value that is a string or a number.
    ///
    /// # Errors
    /// If [`reserve`](Buffer::reserve) fails.
    pub fn append_value(&mut self, frame: &mut Frame, index: i32) -> Result<(), Error> {
        let text = ptr::from_ref(frame.text(index)?.unwrap_or_default());
        // Safety: the value stays on the stack, and its text where it is.
        self.append(frame, unsafe { &*text })
    }

    /// Pushes the text as a string.
    ///
    /// # Errors
    /// The script ends if it exceeds a limit.
    pub fn finish(mut self, frame: &mut Frame) -> Result<(), Error> {
        self.reserve(frame, 0)?;
        self.release();
        frame.push_string(&self.bytes)
    }

    fn release(&mut self) {
        // Safety: as in `reserve`.
        unsafe { (*self.header).release(std::mem::take(&mut self.counted)) };
    }
}

impl Drop for Buffer<'_> {
    fn drop(&mut self) {
        self.release();

        if self.announced > 0 {
            // Safety: as in `reserve`. `announce` has used the context, which lasts for the whole run.
            unsafe { (*(*self.header).context.cast::<Context<'_>>()).buffer_bytes -= self.announced };
        }
    }
}

impl Deref for Buffer<'_> {
    type Target = Vec<u8>;
    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl DerefMut for Buffer<'_> {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}
