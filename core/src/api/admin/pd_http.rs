//! The calls of PD's HTTP API.

use super::pd::Pd;
use crate::base::{Result, boxed};
use crate::call::counted;
use crate::pd::MinResolved;
use crate::wire::{HttpRequest, HttpResponse};

impl Pd {
    /// Sends any request to the HTTP API of PD's leader, which has placement rules, schedulers,
    /// region labels and the configuration (client-go: `GetPDHTTPClient`). Returns the response,
    /// whatever its status. Redirects are not followed.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::HttpRequest;
    /// let response = client.pd().http(HttpRequest::get("/pd/api/v1/config")).await?;
    /// let json = response.error_for_status()?.body;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The request is repeated if it was not sent, or if PD had no leader to execute it. Only an
    /// [idempotent](HttpRequest::is_idempotent) one is also repeated after its response was lost,
    /// until the client's timeout or, without one, until three attempts have timed out.
    /// Interceptors do not see HTTP requests.
    ///
    /// The request has the client's TLS options, connector and timeout. PD does not check its
    /// cluster id, so the client first asks the server for its id, unless it has just done so. A
    /// `GET`, `HEAD` or `OPTIONS` is sent even without a response to that query. The query uses the
    /// open gRPC connection, whereas this request connects anew: after moving PD's host name to
    /// another cluster, connect new clients.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument): the method, the path or a header
    /// is not valid. [`Error::Undetermined`](crate::Error::Undetermined): PD may have executed a
    /// request that is not idempotent. [`Error::Pd`](crate::Error::Pd): PD has responded, with more
    /// than [`max_response_bytes`](HttpRequest::max_response_bytes).
    /// [`Error::Unsupported`](crate::Error::Unsupported): the driver has no HTTP. Others: PD did
    /// not respond in time.
    ///
    /// # Dropping the future
    ///
    /// The request may or may not be executed.
    pub async fn http(&self, request: HttpRequest) -> Result<HttpResponse> {
        let run = counted!(self.handle, "pd_http", LOCATE_MS, |call| {
            self.handle.cluster.pd.http(call, request).await
        });
        boxed(run).await
    }

    /// Returns the minimum resolved timestamp of each of these stores, or that of the whole cluster
    /// if `stores` is empty (client-go: `GetMinResolvedTSByStoresIDs`).
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// if let Some(resolved) = client.pd().min_resolved_timestamp(&[]).await?.timestamp {
    ///     let snapshot = client.snapshot_at(resolved).with_stale_read(true);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Pd`](crate::Error::Pd): PD is configured not to update it. Others as for
    /// [`http`](Self::http).
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn min_resolved_timestamp(&self, stores: &[u64]) -> Result<MinResolved> {
        let run = counted!(self.handle, "min_resolved_timestamp", LOCATE_MS, |call| {
            self.handle.cluster.pd.min_resolved(call, stores).await
        });
        boxed(run).await
    }
}
