//! Counted lists in saved state.

use overlay_wire::codec::{DecodeError, Reader};

/// The most entries of any list.
const MAX_LIST: usize = 1 << 20;

pub(crate) fn put_list<T>(out: &mut Vec<u8>, items: impl ExactSizeIterator<Item = T>, put: impl Fn(&mut Vec<u8>, T)) {
    out.extend_from_slice(&(items.len() as u32).to_be_bytes());
    items.for_each(|item| put(out, item));
}

pub(crate) fn list<'a, T>(
    reader: &mut Reader<'a>,
    take: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.u32("list length")? as usize;
    if count > MAX_LIST {
        return Err(DecodeError::TooLong { field: "list", max: MAX_LIST });
    }
    (0..count).map(|_| take(reader)).collect()
}
