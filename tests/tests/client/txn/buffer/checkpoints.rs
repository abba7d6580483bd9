//! Checkpoints of the write buffer.

use tikv_core::Result;
use tikv_core::txn::buffer::MemBuffer;

#[test]
fn a_checkpoint_after_a_write_is_greater_until_the_write_is_reverted() -> Result<()> {
    let mut buffer = MemBuffer::new();
    buffer.put(b"a", b"1")?;
    let first = buffer.checkpoint();
    buffer.put(b"a", b"2")?;
    assert!(first < buffer.checkpoint());
    buffer.revert_to(first)?;
    assert!(first.cmp(&buffer.checkpoint()).is_eq());
    Ok(())
}
