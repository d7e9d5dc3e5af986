//! The events about classes of Ingresses, which have no status.

use crate::events::EventRecorder;
use crate::gateway::kind::Kind;
use crate::gateway::state::ControllerState;

pub(super) fn report(state: &ControllerState, events: &EventRecorder) {
    for notice in &state.outcome.notices {
        if let Some(object) = state.objects.metadata(notice.object.kind, &notice.object.key) {
            events.warning(&object.reference(), "OverlayIngressClass", &notice.message);
        }
    }

    for (object, why) in &state.write_errors {
        let Some(proxies) = state.outcome.proxies.get(&object.key) else { continue };
        if proxies.owner.kind == Kind::IngressClass
            && let Some(class) = state.objects.ingress_classes.get(&proxies.owner.key)
        {
            events.warning(&class.meta.reference(), "OverlayProxiesNotApplied", why);
        }
    }
}
