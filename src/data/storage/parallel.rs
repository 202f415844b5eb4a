//! Sends several requests at once, on behalf of one *operation*: a closure on an I/O thread. An
//! operation times out if it records no progress for too long.

use std::thread;

use crate::progress::CURRENT;

/// Calls `request` for each of `items` on a thread of its own, and returns the results in order.
/// The progress of any request counts as progress of the calling thread, which is thus not taken to
/// be stuck.
pub fn in_parallel<Item: Sync, Reply: Send>(
    items: &[Item],
    request: impl Fn(&Item) -> Reply + Sync,
) -> Vec<Reply> {
    let operation = CURRENT.with_borrow(Clone::clone);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            threads.push(thread::Builder::new().name("request".into()).spawn_scoped(scope, || {
                CURRENT.set(operation.clone());
                request(item)
            }));
        }
        let replies = threads.into_iter().zip(items).map(|(thread, item)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            // No thread could be spawned, so make the request on this thread instead of failing.
            Err(_) => request(item),
        });
        replies.collect()
    })
}
