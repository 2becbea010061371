//! Seals the settings of receivers. Their keys are stored, backed up and cleaned up with those of backup targets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use godwit_proto::api::CreateReceiver;
use godwit_proto::cluster::{Receiver, SealedEndpoint};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, ReceiverId, Revision};
use godwit_proto::peer::DataRequest;
use godwit_storage::Storage;
use godwit_system::random;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use super::Notifier;
use crate::threads::locked;

const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long a node waits to learn of a receiver that its peer already knows.
const LEARN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a test message waits for the key of its receiver, and its pause between two requests for it.
const KEY_TIMEOUT: Duration = Duration::from_secs(10);
const KEY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the sealed settings and their new key.
pub(super) fn seal(settings: &CreateReceiver) -> Result<(SealedEndpoint, String), CodedError> {
    let key = HEXLOWER.encode(&random::bytes::<32>()?);
    let (cipher, nonce) = cipher(&key).expect("the key has 32 bytes");
    let mut ciphertext = serde_json::to_vec(settings).expect("the settings are strings");
    cipher
        .seal_in_place_append_tag(nonce, Aad::empty(), &mut ciphertext)
        .expect("a request is small");
    let sealed = SealedEndpoint {
        kind: settings.kind,
        key_digest: Storage::secret_digest(&key),
        ciphertext,
    };
    Ok((sealed, key))
}

pub(super) fn unseal(sealed: &SealedEndpoint, key: &str) -> Result<CreateReceiver, &'static str> {
    let mut bytes = sealed.ciphertext.clone();
    let settings = cipher(key).and_then(|(cipher, nonce)| {
        serde_json::from_slice(cipher.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?).ok()
    });
    settings.ok_or("its settings cannot be decrypted; delete it and add it again")
}

/// The nonce is constant, because each key encrypts only one document.
fn cipher(key: &str) -> Option<(LessSafeKey, Nonce)> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &HEXLOWER.decode(key.as_bytes()).ok()?).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
}

impl Notifier {
    pub(super) async fn key(&self, receiver: &Receiver) -> Result<String, &'static str> {
        let digest = receiver.endpoint.key_digest;
        if let Some(key) = self.local_key(digest) {
            return Ok(key);
        }
        let is_right = |key: &String| Storage::secret_digest(key) == digest;
        let key = self
            .ask_others(DataRequest::ReceiverKey(receiver.id), is_right)
            .await;
        let key = key.ok_or("no node that is up has its key; delete it and add it again")?;
        locked(&self.keys).insert(digest, key.clone());
        if let Err(error) = block_in_place(|| self.storage.store_backup_secret(&key)) {
            tracing::warn!(%error, "cannot store the key of a receiver");
        }
        Ok(key)
    }

    /// Only one node has the key of a new receiver, and one late response from it does not mean that the key is lost.
    pub(super) async fn await_key(&self, receiver: &Receiver) -> Result<(), &'static str> {
        let deadline = Instant::now() + KEY_TIMEOUT;
        loop {
            match self.key(receiver).await {
                Err(_) if Instant::now() < deadline => sleep(KEY_INTERVAL).await,
                result => return result.map(drop),
            }
        }
    }

    /// A key stays in memory, because it is needed to report that the disk with its file has failed.
    fn local_key(&self, digest: [u8; 32]) -> Option<String> {
        let known = locked(&self.keys).get(&digest).cloned();
        known.or_else(|| {
            // The store also has the secrets of backup targets, which a witness must not get.
            let key = block_in_place(|| self.storage.backup_secret(digest))
                .filter(|key| cipher(key).is_some())?;
            locked(&self.keys).insert(digest, key.clone());
            Some(key)
        })
    }

    /// The keys that are in use.
    pub(crate) fn key_digests(&self) -> Vec<[u8; 32]> {
        self.log.with_state(|state| {
            state
                .objects::<Receiver>()
                .map(|one| one.endpoint.key_digest)
                .collect()
        })
    }

    /// Responds to a member. A witness gets the key too, because it may be the only node left.
    pub(crate) async fn send_key(&self, to: NodeId, id: ReceiverId) -> Option<String> {
        self.log
            .learn(LEARN_TIMEOUT, |state| {
                state.object::<Receiver>(id).is_some()
            })
            .await;
        let digest = self.log.with_state(|state| {
            state.node(to).filter(|_| !to.is_worker())?;
            Some(state.object::<Receiver>(id)?.endpoint.key_digest)
        })?;
        self.local_key(digest)
    }

    /// Fetches each key as soon as its receiver exists: it is needed most when the other nodes are gone.
    pub(crate) async fn fetch_keys(self: Arc<Self>, mut changes: watch::Receiver<Revision>) {
        let mut fetched = BTreeSet::new();
        loop {
            let missing: Vec<_> = self.log.with_state(|state| {
                state
                    .objects::<Receiver>()
                    .filter(|one| !fetched.contains(&one.endpoint.key_digest))
                    .cloned()
                    .collect()
            });
            let used = self.key_digests();
            fetched.retain(|digest| used.contains(digest));
            locked(&self.keys).retain(|digest, _| used.contains(digest));
            for receiver in &missing {
                if self.key(receiver).await.is_ok() {
                    fetched.insert(receiver.endpoint.key_digest);
                }
            }
            if missing
                .iter()
                .any(|one| !fetched.contains(&one.endpoint.key_digest))
            {
                sleep(RETRY_INTERVAL).await;
            } else if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
