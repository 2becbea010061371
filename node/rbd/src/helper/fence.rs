//! Decides who may take an image's exclusive lock.
//!
//! Ceph lets any client break a lock, including a stale one. So each image records the highest fencing token that was
//! presented, and a client records its token before it touches the lock. It compares the token again
//!
//! - after it has seen a lock owner, and breaks only that owner's lock, which therefore is not a newer client's;
//! - after it has taken the lock and before any I/O, so a newer client either is noticed or finds the lock to break.

use std::io;
use std::thread;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(5);
const MAX_ATTEMPTS: u32 = 20;

/// The lock and the token of an image. Each operation is atomic.
pub(super) trait Lock {
    fn token(&self) -> io::Result<Option<u64>>;
    /// Returns `false` if the token is no longer `old`.
    fn replace_token(&self, old: Option<u64>, new: u64) -> io::Result<bool>;
    fn owner(&self) -> io::Result<Option<String>>;
    /// Blocklists `owner` and removes its lock, if it still has it.
    fn evict(&self, owner: &str) -> io::Result<()>;
    fn try_lock(&self) -> io::Result<bool>;
    fn unlock(&self) -> io::Result<()>;
}

/// Takes the lock. An older owner has at least `grace` to release it, and is then blocklisted.
pub(super) fn acquire(lock: &impl Lock, token: u64, mut grace: Duration) -> io::Result<()> {
    let stale = || io::Error::other("a newer instance of the VM has taken over the image");
    for _ in 0..MAX_ATTEMPTS {
        let mut owner = lock.owner()?;
        while owner.is_some() && !grace.is_zero() {
            thread::sleep(RETRY_INTERVAL);
            grace = grace.saturating_sub(RETRY_INTERVAL);
            owner = lock.owner()?;
        }
        let recorded = lock.token()?;
        if recorded > Some(token) {
            return Err(stale());
        }
        if recorded < Some(token) && !lock.replace_token(recorded, token)? {
            continue;
        }
        if let Some(owner) = owner {
            lock.evict(&owner)?;
        } else if lock.try_lock()? {
            if lock.token()? == Some(token) {
                return Ok(());
            }
            lock.unlock()?;
            return Err(stale());
        }
    }
    Err(io::Error::other("another client keeps taking the lock"))
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[derive(Default)]
    struct Image {
        token: Cell<Option<u64>>,
        owner: Cell<Option<u64>>,
        blocklist: RefCell<Vec<u64>>,
    }

    /// An image, the client's token, and what happens before each of its operations.
    struct Client<'a>(&'a Image, u64, &'a dyn Fn());

    impl Client<'_> {
        fn image(&self) -> io::Result<&Image> {
            self.2();
            match self.0.blocklist.borrow().contains(&self.1) {
                true => Err(io::Error::other("blocklisted")),
                false => Ok(self.0),
            }
        }

        fn acquire(&self) -> bool {
            acquire(self, self.1, Duration::ZERO).is_ok()
        }
    }

    fn swap(cell: &Cell<Option<u64>>, old: Option<u64>, new: Option<u64>) -> bool {
        cell.get() == old && cell.replace(new) == old
    }

    impl Lock for Client<'_> {
        fn token(&self) -> io::Result<Option<u64>> {
            Ok(self.image()?.token.get())
        }
        fn replace_token(&self, old: Option<u64>, new: u64) -> io::Result<bool> {
            Ok(swap(&self.image()?.token, old, Some(new)))
        }
        fn owner(&self) -> io::Result<Option<String>> {
            Ok(self.image()?.owner.get().map(|owner| owner.to_string()))
        }
        fn evict(&self, owner: &str) -> io::Result<()> {
            let owner = owner.parse().unwrap();
            swap(&self.image()?.owner, Some(owner), None);
            self.0.blocklist.borrow_mut().push(owner);
            Ok(())
        }
        fn try_lock(&self) -> io::Result<bool> {
            Ok(swap(&self.image()?.owner, None, Some(self.1)))
        }
        fn unlock(&self) -> io::Result<()> {
            swap(&self.image()?.owner, Some(self.1), None);
            Ok(())
        }
    }

    #[test]
    fn the_newer_client_wins_wherever_one_interrupts_the_other() {
        for (paused, other, unlocks) in [(2, 3, false), (2, 3, true), (3, 2, false)] {
            // An uninterrupted takeover has eight operations.
            for pause_at in 0..8 {
                let (image, step) = (Image::default(), Cell::new(0));
                assert!(Client(&image, 1, &|| ()).acquire());
                let interrupt = || {
                    if step.replace(step.get() + 1) == pause_at {
                        let client = Client(&image, other, &|| ());
                        if client.acquire() && unlocks {
                            client.unlock().unwrap();
                        }
                    }
                };
                assert_eq!(Client(&image, paused, &interrupt).acquire(), paused == 3);
                assert_eq!(image.token.get(), Some(3));
                assert_eq!(image.owner.get(), (!unlocks).then_some(3));
                assert!(!image.blocklist.borrow().contains(&3));
            }
        }
    }
}
