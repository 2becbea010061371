//! The identity by which a target knows this source from a forecast.

use std::sync::{Arc, Mutex};

use godwit_migration::transport::{Dialer, Identity, Token, TransportError, Tuning};
use godwit_proto::migrate::VERSIONS;

use crate::locked;

/// The certificate that was shown to the target of the last forecast. That target's token is now valid
/// only with this certificate.
#[derive(Debug, Default)]
pub struct ForecastIdentities(Option<(Token, Arc<Identity>)>);

impl ForecastIdentities {
    /// A dialer for `token`, with the certificate that the target knows already, or else a new one.
    ///
    /// # Errors
    /// As [`Dialer::new`].
    pub fn dialer(
        known: &Mutex<Self>,
        token: Token,
        tuning: Tuning,
    ) -> Result<Dialer, TransportError> {
        let mut known = locked(known);
        let identity = match &known.0 {
            Some((of, identity)) if *of == token => identity.clone(),
            _ => Arc::new(Identity::generate()?),
        };
        known.0 = Some((token.clone(), identity.clone()));
        Dialer::known_as(identity, token, tuning, VERSIONS)
    }
}
