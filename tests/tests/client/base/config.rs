//! The validation of the configuration.

use std::time::Duration;

use tikv_core::ProtocolConfig;

#[test]
fn invalid_backoffs_and_caller_components_are_refused() {
    for millis in [0, 1, 3_001] {
        let mut config = ProtocolConfig::default();
        config.txn.lock_backoff = Duration::from_millis(millis);
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("txn.lock_backoff")
        );
    }
    for name in ["", "two\nlines"] {
        let mut config = ProtocolConfig::default();
        config.pd.caller_component = Some(name.into());
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("pd.caller_component")
        );
    }
}
