//! A streaming encoder for gzip (RFC 1952).

use bytes::Bytes;
use zlib_rs::{Deflate, DeflateConfig, DeflateError, DeflateFlush, Status};

/// Level 1 makes text a third larger. Level 3 takes a third longer, and saves less than a tenth.
const LEVEL: i32 = 2;
/// The sizes of the window that the format and zlib allow.
const MIN_WINDOW_BYTES: u64 = 512;
const MAX_WINDOW_BYTES: u64 = 32 * 1024;
/// The part of the window that zlib keeps for looking ahead.
const LOOKAHEAD_BYTES: u64 = 262;
/// Added to the bits of the window, this selects gzip's header and trailer.
const GZIP_FORMAT: i32 = 16;
/// The most output that is fetched from the compressor at a time.
const STEP_BYTES: usize = 4096;

#[derive(Debug, thiserror::Error)]
#[error("the response cannot be compressed: {}", .0.as_str())]
pub(super) struct EncodeError(DeflateError);

pub(super) struct GzipEncoder {
    deflate: Deflate,
    output: Vec<u8>,
}

impl GzipEncoder {
    /// A short input gets small buffers, because clearing large ones would take longer than compressing it.
    pub(super) fn new(input_bytes: Option<u64>) -> Self {
        let needed_bytes = input_bytes.unwrap_or(MAX_WINDOW_BYTES).saturating_add(LOOKAHEAD_BYTES);
        let window_bytes = needed_bytes.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES).next_power_of_two();
        let window_bits = window_bytes.ilog2() as i32;

        // A block holds 2 ^ (`mem_level` + 6) symbols, and needs at most one for each byte.
        let default = DeflateConfig::default();
        let mem_level = default.mem_level.min(window_bits - 6);

        let config = DeflateConfig { level: LEVEL, window_bits: window_bits + GZIP_FORMAT, mem_level, ..default };
        Self { deflate: Deflate::new_with_config(config), output: Vec::new() }
    }

    pub(super) fn write(&mut self, input: &[u8]) -> Result<(), EncodeError> {
        self.run(input, DeflateFlush::NoFlush)
    }

    /// Emits enough output for a client to decode all input so far.
    pub(super) fn flush(&mut self) -> Result<(), EncodeError> {
        self.run(&[], DeflateFlush::SyncFlush)
    }

    pub(super) fn finish(&mut self) -> Result<(), EncodeError> {
        self.run(&[], DeflateFlush::Finish)
    }

    pub(super) fn output_bytes(&self) -> usize {
        self.output.len()
    }

    pub(super) fn take_output(&mut self) -> Bytes {
        std::mem::take(&mut self.output).into()
    }

    fn run(&mut self, mut input: &[u8], flush: DeflateFlush) -> Result<(), EncodeError> {
        let mut buffer = [0; STEP_BYTES];

        loop {
            let read_before = self.deflate.total_in();
            let written_before = self.deflate.total_out();
            let status = self.deflate.compress(input, &mut buffer, flush).map_err(EncodeError)?;

            let read = (self.deflate.total_in() - read_before) as usize;
            let written = (self.deflate.total_out() - written_before) as usize;
            input = &input[read..];
            self.output.extend_from_slice(&buffer[..written]);

            if status == Status::StreamEnd || input.is_empty() && written < STEP_BYTES {
                return Ok(());
            }
        }
    }
}
