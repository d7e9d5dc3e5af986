//! What this host decides about each peer: which encapsulation the two use, and who keeps a contested WireGuard key.
