//! Prints a QR code (ISO/IEC 18004) with block characters, two rows of modules to a line.

use overlay_control::{ApiError, Code};
use qrcodegen::{QrCode, QrCodeEcc};

use crate::output::{CliError, Output};

/// The light border that the standard asks for.
const QUIET_ZONE_MODULES: i32 = 4;

pub(super) fn print(output: &mut Output, file: &str) -> Result<(), CliError> {
    // Clients ignore spaces, and without them the usual file fits into 80 columns with room to spare.
    let code = QrCode::encode_text(&file.replace(' ', ""), QrCodeEcc::Low).map_err(|error| {
        let what = "the device was not added, because its file does not fit into a QR code";
        ApiError::new(Code::Invalid, what, error.to_string(), "give fewer routes, or leave --qr out")
    })?;

    let side = -QUIET_ZONE_MODULES..code.size() + QUIET_ZONE_MODULES;
    for row in side.clone().step_by(2) {
        let line: String = side.clone().map(|column| light_halves(&code, column, row)).collect();
        output.white_on_black(&line)?;
    }

    if output.width() < side.len() {
        output.flush()?;
        output.warn(&format!("the code needs {} columns; widen the window if its lines are broken", side.len()));
    }
    Ok(())
}

/// Returns the character for a module and the one below it.
fn light_halves(code: &QrCode, column: i32, row: i32) -> char {
    match (code.get_module(column, row), code.get_module(column, row + 1)) {
        (false, false) => '█',
        (false, true) => '▀',
        (true, false) => '▄',
        (true, true) => ' ',
    }
}
