//! Addresses of this host: `overlayctl ipam`.

use overlay_control::ApiError;
use overlay_control::api::{IpamRequest, IpamResponse, Response};
use overlay_plumbing::PlumbingError;
use overlay_plumbing::ipam::IpamOwner;

use crate::requests::done;
use crate::requests::endpoints::EndpointRequests;

impl EndpointRequests {
    pub(crate) async fn ipam(&self, request: IpamRequest) -> Result<Response, ApiError> {
        let refused = |error: PlumbingError| ApiError::from(self.with_owner(error));
        let plumbing = &self.plumbing;
        match request {
            IpamRequest::Show => Ok(Response::Ipam(IpamResponse::Usage(
                plumbing.read(|plumber| plumber.usage()).await.map_err(refused)?,
            ))),
            IpamRequest::List => Ok(Response::Ipam(IpamResponse::Addresses(
                plumbing.read(|plumber| plumber.addresses()).await.map_err(refused)?,
            ))),
            IpamRequest::Remembered => Ok(Response::Ipam(IpamResponse::Remembered(
                plumbing.read(|plumber| plumber.remembered_addresses()).await.map_err(refused)?,
            ))),
            IpamRequest::PrepareFor { endpoint, identity } => self.endpoint_prepare(*endpoint, Some(identity)).await,
            IpamRequest::HoldFor { hold, identity } => self.address_hold(hold, Some(identity)).await,
            IpamRequest::ReleaseFor { owner, address, identity } => {
                self.address_release(owner, address, Some(identity)).await
            }
            IpamRequest::Check { fix } => {
                let findings = plumbing.change(async move |plumber| plumber.audit(fix).await).await.map_err(refused)?;
                for finding in findings.iter().filter(|finding| finding.fixed) {
                    self.events.info("ipam-fixed", None, finding.what.clone());
                }
                Ok(Response::Ipam(IpamResponse::Findings(findings)))
            }
            IpamRequest::Release { address } => {
                let what =
                    match plumbing.change(async move |plumber| plumber.release(address)).await.map_err(refused)? {
                        IpamOwner::Reserved => format!("{address} is no longer reserved"),
                        IpamOwner::Proxy => format!("{address} is no longer kept for the proxy"),
                        IpamOwner::Cooling(identity, 0) => format!("{address} no longer waits for {identity}"),
                        _ => format!("{address} is no longer in cooldown"),
                    };
                Ok(done(true, vec![what]))
            }
            IpamRequest::Reserve { address } => {
                let changed = plumbing.change(async move |plumber| plumber.reserve(address)).await.map_err(refused)?;
                let note = if changed { "is reserved" } else { "was reserved already" };
                Ok(done(changed, vec![format!("{address} {note}")]))
            }
        }
    }
}
