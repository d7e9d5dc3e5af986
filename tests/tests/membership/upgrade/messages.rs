//! The recorded messages of the last release are understood, and lose nothing on the way.

use std::fs;

use overlay_control::frame::{self, ReplyFrame, RequestFrame};
use overlay_wire::gossip::GossipMessage;
use serde_json::Value;

fn recorded(name: &str) -> String {
    fs::read_to_string(format!("{}/fixtures/{}/{name}", env!("CARGO_MANIFEST_DIR"), super::RELEASE_0_6.folder)).unwrap()
}

#[test]
fn recorded_gossip_is_understood_and_said_again_in_the_same_bytes() {
    let text = recorded("gossip.hex");
    for line in text.lines() {
        let bytes: Vec<u8> =
            (0..line.len()).step_by(2).map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap()).collect();
        let message = GossipMessage::decode(&bytes).unwrap_or_else(|error| panic!("{error}: {line}"));
        let mut again = Vec::new();
        message.encode(&mut again);
        assert_eq!(again, bytes, "{message:?}");
    }
    assert!(text.lines().count() > 30);
}

#[test]
fn recorded_control_messages_are_understood_and_lose_no_field() {
    let mut counts = [0, 0];
    for line in recorded("control.jsonl").lines() {
        let mut before: Value = serde_json::from_str(line).unwrap();
        let is_request = before.get("request").is_some();
        let now = if is_request {
            // A client always names its own release.
            before.as_object_mut().unwrap().remove("release");
            serde_json::to_value(frame::decode::<RequestFrame>(line.as_bytes()).expect(line)).unwrap()
        } else {
            serde_json::to_value(frame::decode::<ReplyFrame>(line.as_bytes()).expect(line)).unwrap()
        };
        counts[usize::from(is_request)] += 1;
        assert_holds(&now, &before, line);
    }
    assert!(counts[0] > 10 && counts[1] > 10, "{counts:?}");
}

/// Everything that was said is still said; more may be.
fn assert_holds(now: &Value, before: &Value, line: &str) {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => {
            for (name, value) in before {
                let here = now.get(name).unwrap_or_else(|| panic!("{name} is gone: {line}"));
                assert_holds(here, value, line);
            }
        }
        (Value::Array(now), Value::Array(before)) => {
            assert_eq!(now.len(), before.len(), "{line}");
            now.iter().zip(before).for_each(|(now, before)| assert_holds(now, before, line));
        }
        _ => assert_eq!(now, before, "{line}"),
    }
}
