//! Tests of the gates on the packet path.
