//! Lets the notice of a commit wait a moment for the next entries.
//!
//! After each commit openraft sends the followers a message without entries that tells them of it. A follower gets one message
//! at a time, so the next entry would wait for that round trip, and a writer that proposes again at once would cause twice the
//! messages. Entries carry the same notice. Where none follow, waiting only delays the followers' state, and is left off for a
//! while.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::time::timeout;

/// How long a notice waits for entries.
const WAIT: Duration = Duration::from_millis(1);
/// The notices that go at once after one has waited in vain.
const PROMPT_NOTICES: u32 = 32;

/// The `messages` to one follower without those notices that the next message follows at once. The first message never waits:
/// it may be a heartbeat.
pub(super) fn merged<M>(
    messages: impl Stream<Item = M> + Unpin,
    is_notice: fn(&M) -> bool,
) -> impl Stream<Item = M> {
    let state = (messages.fuse(), true, 0);
    stream::unfold(
        state,
        move |(mut messages, is_first, mut prompt)| async move {
            let mut message = messages.next().await?;
            if is_notice(&message) && !is_first {
                if prompt > 0 {
                    prompt -= 1;
                } else if let Ok(Some(next)) = timeout(WAIT, messages.next()).await {
                    message = next;
                } else {
                    prompt = PROMPT_NOTICES;
                }
            }
            Some((message, (messages, false, prompt)))
        },
    )
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    fn is_notice(message: &&str) -> bool {
        message.starts_with("notice")
    }

    #[tokio::test]
    async fn a_notice_is_left_out_only_if_a_later_message_says_the_same() {
        let all = [
            "notice 0", "a", "notice a", "b", "notice b", "notice c", "notice d",
        ];
        let sent: Vec<_> = merged(stream::iter(all), is_notice).collect().await;
        assert_eq!(sent, ["notice 0", "a", "b", "notice c", "notice d"]);
    }

    #[tokio::test]
    async fn a_notice_that_nothing_follows_is_sent_and_the_next_ones_do_not_wait() {
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let mut sent = pin!(merged(messages, is_notice));
        for message in ["a", "notice a"] {
            sender.send(message).unwrap();
            assert_eq!(sent.next().await, Some(message));
        }
        for _ in 0..PROMPT_NOTICES {
            sender.send("notice").unwrap();
            assert_eq!(sent.next().now_or_never(), Some(Some("notice")));
        }
        sender.send("notice").unwrap();
        sender.send("b").unwrap();
        assert_eq!(sent.next().await, Some("b"));
    }
}
