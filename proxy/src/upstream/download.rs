//! The body of an instance's response. It fails after too long a silence, which is shorter once its instance has ended. It frees its
//! connection once both bodies have ended.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use overlay_routes::Rule;
use overlay_wire::service::TimeSpan;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::drain_limits::DrainLimits;
use super::lease::InstanceLease;
use super::pool::UpstreamInstance;
use super::task::OwnedTask;
use super::upload::Upload;
use crate::clients::BodyDirection;
use crate::protocol::{BodyError, InboundBody, InstanceEnded, Requester};

/// The longest pause of an upload whose response has ended, outside the mesh.
const UPLOAD_PAUSE: Duration = Duration::from_secs(60);

pub(crate) struct DownloadBody {
    source: InboundBody,
    lease: InstanceLease,
    upload: Option<Upload>,
    requester: Option<Arc<Requester>>,
    idle_timeout: Duration,
    drain_timeout: Option<Duration>,
    /// Set once the instance has ended.
    drain_limits: Option<DrainLimits>,
    /// Made only if the body has to wait, which a short one does not.
    silence_timer: Option<Box<SilenceTimer>>,
}

struct SilenceTimer {
    timer: Pin<Box<Sleep>>,
    /// The wait for the instance's end; `None` after it.
    instance_end: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    silent_since: Option<Instant>,
}

impl DownloadBody {
    /// It is boxed, because a response is moved many times.
    pub(super) fn new(
        mut source: InboundBody,
        lease: InstanceLease,
        upload: Option<Upload>,
        requester: Option<&Arc<Requester>>,
        rule: &Rule,
    ) -> Box<Self> {
        if let Some(requester) = requester {
            source.charge_to(&requester.permit, BodyDirection::Download);
        }
        Box::new(Self {
            source,
            lease,
            upload,
            requester: requester.cloned(),
            idle_timeout: rule.idle_timeout(),
            drain_timeout: rule.drain_timeout.map(TimeSpan::duration),
            drain_limits: None,
            silence_timer: None,
        })
    }

    pub(crate) fn instance(&self) -> &Arc<UpstreamInstance> {
        &self.lease.instance
    }

    /// Returns the reason to wait for the instance no longer.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<BodyError> {
        if self.requester.as_ref().is_some_and(|requester| requester.has_closed()) {
            self.idle_timeout = self.idle_timeout.min(self.lease.pass_on_close());
        }

        let silence_timer =
            self.silence_timer.get_or_insert_with(|| SilenceTimer::new(&self.lease.instance, self.idle_timeout));
        // This only has the task woken at the end.
        silence_timer.instance_end.take_if(|end| end.as_mut().poll(context).is_ready());

        let since = *silence_timer.silent_since.get_or_insert_with(Instant::now);
        let active = self.upload.as_ref().map_or(since, |upload| since.max(upload.progress().last_read));
        let idle = active + self.idle_timeout;
        let cut = self.cut_time(active).filter(|cut| *cut < idle);

        let silence_timer = self.silence_timer.as_mut().expect("it was made above");
        ready!(silence_timer.poll_deadline(cut.unwrap_or(idle), context));
        Poll::Ready(if cut.is_some() {
            InstanceEnded.into()
        } else {
            "the instance has been silent for too long".into()
        })
    }

    /// Returns the time at which it is cut, if its instance has ended.
    fn cut_time(&mut self, active: Instant) -> Option<Instant> {
        let instance = Some(&self.lease.instance).filter(|instance| instance.ended.is_raised())?;
        Some(self.drain_limits.get_or_insert_with(|| DrainLimits::new(instance, self.drain_timeout)).deadline(active))
    }
}

impl SilenceTimer {
    fn new(instance: &Arc<UpstreamInstance>, idle_timeout: Duration) -> Box<Self> {
        let instance = Arc::clone(instance);
        Box::new(Self {
            timer: Box::pin(sleep(idle_timeout)),
            instance_end: Some(Box::pin(async move { instance.ended.raised().await })),
            silent_since: None,
        })
    }

    fn poll_deadline(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(context)
    }
}

impl Body for DownloadBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Poll::Ready(frame) = Pin::new(&mut this.source).poll_frame(context) else {
            return this.poll_silence(context).map(|error| Some(Err(error)));
        };

        if let Some(silence_timer) = &mut this.silence_timer {
            silence_timer.silent_since = None;
        }
        if this.drain_timeout.is_some() && !this.source.is_end_stream() {
            let now = Instant::now();
            if this.cut_time(now).is_some_and(|cut| cut <= Instant::now()) {
                return Poll::Ready(Some(Err(InstanceEnded.into())));
            }
        }
        if matches!(frame, Some(Err(_))) {
            this.lease.last_use = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

impl Drop for DownloadBody {
    fn drop(&mut self) {
        if !self.source.is_end_stream() {
            return;
        }
        if self.upload.as_ref().is_none_or(|upload| upload.progress().is_sent) {
            self.lease.keep_connection();
        }

        if let Some(upload) = self.upload.take()
            && let Some(requester) = self.requester.take()
            && let Some(sending) = self.lease.take_unfinished_task()
            && let Ok(runtime) = Handle::try_current()
        {
            let max_pause = if self.lease.is_in_mesh() { self.idle_timeout } else { UPLOAD_PAUSE };
            runtime.spawn(finish_upload(sending, upload, requester, max_pause));
        }
    }
}

/// Lets an upload go on after the response, for an instance that responds first and reads later.
async fn finish_upload(sending: OwnedTask, upload: Upload, requester: Arc<Requester>, max_pause: Duration) {
    let stalled = async {
        while upload.progress().last_read.elapsed() < max_pause {
            sleep_until(upload.progress().last_read + max_pause).await;
        }
    };
    tokio::select! {
        () = sending.finish() => {}
        () = stalled => {}
        () = requester.permit.evicted.raised() => {}
    }
}
