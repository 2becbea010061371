//! The sessions of a node's dashboard. They are only in memory, and have no rights: the API checks each request.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use godwit_api::{Caller, OidcClaims, Proof};
use godwit_proto::api::{Time, WhoAmI};
use godwit_proto::codes::CodedError;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use crate::auth::{Auth, Secret};

pub(super) const LIFETIME: Duration = Duration::from_hours(12);
/// How long a session lasts without a request or an open stream.
pub(super) const IDLE_TIME: Duration = Duration::from_hours(1);
/// A further login ends the oldest session of its identity.
pub(super) const MAX_PER_IDENTITY: usize = 16;
/// A further login ends the oldest session of the [owner](Session::owner) that has the most.
const MAX_SESSIONS: usize = 4096;

/// What a user has logged in with.
pub(super) enum Credential {
    Token(String),
    Oidc(Arc<OidcClaims>),
}

impl Credential {
    /// The caller that the API sees: the browser's address, and never more proof than this.
    pub(super) fn caller(&self, browser: &Caller) -> Caller {
        let proof = match self {
            Self::Token(_) => Proof::Nothing,
            Self::Oidc(user) => Proof::Oidc(user.clone()),
        };
        Caller {
            proof,
            ..browser.clone()
        }
    }

    pub(super) fn token(&self) -> Option<&str> {
        match self {
            Self::Token(token) => Some(token),
            Self::Oidc(_) => None,
        }
    }
}

pub(super) struct Session {
    pub(super) auth: Auth,
    pub(super) credential: Credential,
    /// Comparing digests shows nothing about the cookie by its timing.
    cookie_sha256: Vec<u8>,
    identity: String,
    /// Never changes, so it tells the identity from a later one with its name.
    identity_expires: Option<Time>,
    expires: Instant,
    used: Mutex<Instant>,
    is_ended: watch::Sender<bool>,
}

impl Session {
    /// Whether `user` is the identity that has logged in.
    pub(super) fn is_of(&self, user: &WhoAmI) -> bool {
        self.identity == user.name && self.identity_expires == user.expires
    }

    pub(super) fn touch(&self, now: Instant) {
        *lock(&self.used) = now;
    }

    pub(super) fn end(&self) {
        self.is_ended.send_replace(true);
    }

    /// Waits until the session is ended or expires.
    pub(super) async fn ended(&self) {
        let mut is_ended = self.is_ended.subscribe();
        let ended = async { is_ended.wait_for(|is_ended| *is_ended).await.is_ok() };
        let _ = tokio::time::timeout_at(self.expires.into(), ended).await;
    }

    /// The identity's project, whose administrators can create any number of them over time, or else the identity.
    fn owner(&self) -> &str {
        self.identity
            .split_inclusive('/')
            .next()
            .unwrap_or_default()
    }

    fn is_live(self: &Arc<Self>, now: Instant) -> bool {
        // Each request and stream holds a reference.
        let is_used = Arc::strong_count(self) > 1 || now < *lock(&self.used) + IDLE_TIME;
        is_used && now < self.expires && !*self.is_ended.borrow()
    }
}

/// A session that has just begun.
pub(super) struct Opened {
    pub(super) session: Arc<Session>,
    pub(super) cookie: String,
    /// Can be exchanged for the secret, once.
    pub(super) ticket: String,
}

/// The oldest first.
#[derive(Default)]
pub(super) struct Sessions(Mutex<Vec<Arc<Session>>>);

impl Sessions {
    pub(super) fn open(
        &self,
        user: &WhoAmI,
        credential: Credential,
        now: Instant,
    ) -> Result<Opened, CodedError> {
        let (auth, ticket) = Auth::draw()?;
        let cookie = Secret::draw()?.text;
        let session = Arc::new(Session {
            auth,
            credential,
            cookie_sha256: sha256(&cookie),
            identity: user.name.clone(),
            identity_expires: user.expires,
            expires: now + LIFETIME,
            used: Mutex::new(now),
            is_ended: watch::Sender::new(false),
        });
        let mut all = lock(&self.0);
        all.retain(|session| session.is_live(now));
        let own: Vec<_> = (0..all.len())
            .filter(|index| all[*index].identity == user.name)
            .collect();
        if own.len() >= MAX_PER_IDENTITY {
            all.remove(own[0]).end();
        } else if all.len() >= MAX_SESSIONS {
            let index = oldest_of_largest_owner(&all);
            all.remove(index).end();
        }
        all.push(session.clone());
        Ok(Opened {
            session,
            cookie,
            ticket,
        })
    }

    pub(super) fn find(&self, cookie: &str, now: Instant) -> Option<Arc<Session>> {
        let wanted = sha256(cookie);
        let mut all = lock(&self.0);
        let index = all
            .iter()
            .position(|session| session.cookie_sha256 == wanted)?;
        if !all[index].is_live(now) {
            all.remove(index);
            return None;
        }
        Some(all[index].clone())
    }
}

fn oldest_of_largest_owner(all: &[Arc<Session>]) -> usize {
    let mut counts = HashMap::<_, usize>::new();
    for session in all {
        *counts.entry(session.owner()).or_default() += 1;
    }
    let most = counts.values().max();
    all.iter()
        .position(|session| counts.get(session.owner()) == most)
        .unwrap_or_default()
}

fn sha256(text: &str) -> Vec<u8> {
    digest(&SHA256, text.as_bytes()).as_ref().to_vec()
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
