//! A connection to the daemon that is opened on first use, and again after any failure.

use std::path::{Path, PathBuf};

use overlay_control::{Call, ControlClient, ControlError};

pub(super) struct ControlConnection {
    socket: PathBuf,
    client: Option<ControlClient>,
}

impl ControlConnection {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), client: None }
    }

    pub(super) fn call<C: Call>(&mut self, request: C) -> Result<C::Answer, ControlError> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => ControlClient::connect(&self.socket)?,
        };

        let response = client.call(request)?;
        self.client = Some(client);
        Ok(response)
    }
}
