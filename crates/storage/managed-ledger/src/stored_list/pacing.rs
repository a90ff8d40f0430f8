//! Lets the other topics of a thread run while a long list of ledgers is decoded or encoded.

use std::task::Poll;

use crate::unknown::Fields;

/// The number of ledgers between two pauses. An executor may poll some dozen times before it looks at its sockets.
const SLICE: usize = 64;

/// A shorter list takes no pause.
const LONG: usize = 1024;

/// To be called for each ledger of a list. It yields to the executor now and then, and needs no particular one.
pub(crate) async fn pace(index: usize) {
    let mut must_yield = index >= LONG && index.is_multiple_of(SLICE);
    std::future::poll_fn(|cx| {
        if !std::mem::take(&mut must_yield) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Passes an encoded message to `visit` in parts that are messages themselves, with pauses. Bytes that are no field are
/// in the last part.
pub(crate) async fn in_parts<E>(message: &[u8], mut visit: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
    let (mut start, mut end) = (0, 0);
    for (index, field) in Fields(message).enumerate() {
        if index >= LONG && index.is_multiple_of(SLICE) {
            visit(&message[std::mem::replace(&mut start, end)..end])?;
            pace(index).await;
        }
        end += field.raw.len();
    }
    visit(&message[start..])
}
