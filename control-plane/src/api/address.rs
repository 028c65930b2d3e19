//! Checks the addresses that callers send.

use mosec_api::port_of;
use tonic::Status;

use super::invalid;

const MAX_ADDRESS_BYTES: usize = 256;

pub(super) fn check_address(address: &str) -> Result<(), Status> {
    match port_of(address) {
        Ok(_) if address.len() <= MAX_ADDRESS_BYTES => Ok(()),
        _ => Err(invalid(
            "address",
            format!("expected host:port of at most {MAX_ADDRESS_BYTES} bytes, found {address:?}"),
        )),
    }
}

/// Returns the address in a report or heartbeat. Ignores an invalid one, because the rest of the report is needed.
pub(super) fn valid_address(address: Option<String>) -> Option<String> {
    address.filter(|address| check_address(address).is_ok())
}
