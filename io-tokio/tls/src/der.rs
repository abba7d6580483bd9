//! The framing of DER (X.690): a tag, a length and contents. It interprets no value.

pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const SEQUENCE: u8 = 0x30;
/// The bit of a tag that says that the contents are elements.
const CONSTRUCTED: u8 = 0x20;
/// The bit of the first byte of a length that says that the other bits count its bytes.
const LONG_FORM: u8 = 0x80;

/// An element, and the bytes after it.
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) contents: &'a [u8],
    pub(crate) rest: &'a [u8],
}

/// Reads the first element, unless it is incomplete.
pub(crate) fn first(bytes: &[u8]) -> Option<Element<'_>> {
    let (&[tag, length], bytes) = bytes.split_first_chunk()?;
    let (length, bytes) = match length.checked_sub(LONG_FORM) {
        None => (length.into(), bytes),
        Some(count @ 1..=4) => {
            let (digits, bytes) = bytes.split_at_checked(count.into())?;
            let digits = digits.iter().map(|digit| usize::from(*digit));
            (digits.fold(0, |sum, digit| sum << 8 | digit), bytes)
        }
        Some(_) => return None,
    };
    let (contents, rest) = bytes.split_at_checked(length)?;
    Some(Element {
        tag,
        contents,
        rest,
    })
}

/// The contents of the first element; empty if it is incomplete.
pub(crate) fn contents(bytes: &[u8]) -> &[u8] {
    first(bytes).map_or(&[], |it| it.contents)
}

/// Reads elements up to the first incomplete one.
pub(crate) fn elements(bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::successors(first(bytes), |element| first(element.rest))
}

/// Whether the bytes are complete elements, at every depth.
pub(crate) fn is_complete(bytes: &[u8]) -> bool {
    let mut pending = vec![bytes];
    while let Some(bytes) = pending.pop() {
        match first(bytes) {
            Some(it) if it.tag & CONSTRUCTED != 0 => pending.extend([it.rest, it.contents]),
            Some(it) => pending.push(it.rest),
            None if bytes.is_empty() => {}
            None => return false,
        }
    }
    true
}

/// Writes an element whose contents are the parts.
#[cfg(feature = "ring")]
pub(crate) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = match u8::try_from(contents.len()) {
        Ok(short @ ..LONG_FORM) => vec![short],
        _ => {
            let digits = contents.len().to_be_bytes();
            let digits = &digits[contents.len().leading_zeros() as usize / 8..];
            [&[LONG_FORM | digits.len() as u8], digits].concat()
        }
    };
    [vec![tag], length, contents].concat()
}
