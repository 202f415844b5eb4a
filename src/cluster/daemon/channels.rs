//! Non-blocking sends to bounded channels, for the `node` and `ping` threads, which must not block.

use std::collections::VecDeque;

use crossbeam_channel::{Receiver, Sender, TrySendError};

/// Sends `value` without blocking, discarding the oldest unread values if the channel is full.
pub(crate) fn send_latest<T>(sender: &Sender<T>, receiver: &Receiver<T>, mut value: T) {
    while let Err(TrySendError::Full(unsent)) = sender.try_send(value) {
        let _ = receiver.try_recv();
        value = unsent;
    }
}

/// Sends from the front of `queue` until the channel is full.
pub(crate) fn send_queued<T>(queue: &mut VecDeque<T>, sender: &Sender<T>) {
    while let Some(next) = queue.pop_front() {
        match sender.try_send(next) {
            Ok(()) => {}
            Err(TrySendError::Full(unsent)) => return queue.push_front(unsent),
            Err(TrySendError::Disconnected(_)) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::bounded;

    use super::*;

    #[test]
    fn unread_value_is_replaced_by_the_latest() {
        let (sender, receiver) = bounded(1);
        for number in 0..5 {
            send_latest(&sender, &receiver, number);
        }
        assert_eq!(receiver.try_recv(), Ok(4));
        assert!(receiver.try_recv().is_err());
    }

    #[test]
    fn unsent_values_stay_queued_in_order() {
        let (sender, receiver) = bounded(2);
        let mut queue: VecDeque<i32> = (0..3).collect();
        send_queued(&mut queue, &sender);
        assert_eq!(queue, [2]);
        assert_eq!(receiver.recv(), Ok(0));
        send_queued(&mut queue, &sender);
        assert_eq!(receiver.iter().take(2).collect::<Vec<_>>(), [1, 2]);
    }
}
