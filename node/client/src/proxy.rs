//! Forwards another program's HTTP requests to a node unchanged.

use godwit_proto::api::{FEATURE_LEVEL, IDEMPOTENCY_KEY};
use godwit_proto::cluster::FeatureLevel;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response};

use crate::{Client, Error};

impl Client {
    /// Sends `request` with the client's token and project, without a timeout, and returns the response once its headers have
    /// arrived, whatever its status. This is for proxies such as the dashboard's server, and for async code only.
    ///
    /// # Errors
    /// There is no response.
    pub async fn forward(&self, request: Request<Bytes>) -> Result<Response<Incoming>, Error> {
        let (mut request, pool) = (request.map(Full::new), &self.shared.pool);
        self.identify(request.headers_mut())?;
        request
            .headers_mut()
            .insert(FEATURE_LEVEL, u64::from(FeatureLevel::HEALTH.0).into());
        // The node may close a pooled connection at any time, so only a request that can be resent uses one.
        let is_repeatable =
            request.method() == Method::GET || request.headers().contains_key(IDEMPOTENCY_KEY);
        let mut was_sent = false;
        if is_repeatable && let Some(connection) = pool.take() {
            match pool.send(connection, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(_) => was_sent = true,
            }
        }
        let connection = self.open().await.map_err(|error| match was_sent {
            true => Error::unknown(Error::from(error).into()),
            false => error.into(),
        })?;
        Ok(pool.send(connection, request).await?)
    }
}
