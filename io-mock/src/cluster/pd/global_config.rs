//! The global configuration: named items under a path, with watches. Stored in PD's metadata
//! storage.

use tikv_proto::meta_storagepb::{Event, event};
use tikv_proto::pdpb::{
    Error, ErrorType, EventType, GlobalConfigItem, LoadGlobalConfigRequest,
    LoadGlobalConfigResponse, ResponseHeader, StoreGlobalConfigRequest, StoreGlobalConfigResponse,
    WatchGlobalConfigRequest, WatchGlobalConfigResponse,
};

use super::Pd;
use super::meta_storage::Range;
use crate::cluster::error::{GrpcCode, GrpcError};

/// The default path.
const DEFAULT_PATH: &str = "/global/config/";

impl Pd {
    /// Stores and deletes items.
    pub fn store_global_config(
        &mut self,
        request: StoreGlobalConfigRequest,
    ) -> Result<StoreGlobalConfigResponse, GrpcError> {
        let path = path(&request.config_path)?;
        for item in request.changes {
            let name = format!("{path}{}", item.name);
            match item.kind() {
                EventType::Put => {
                    let value = match item.payload.is_empty() {
                        true => item.value.into(),
                        false => item.payload,
                    };
                    self.meta.put(name.into(), value);
                }
                EventType::Delete => {
                    let range = Range {
                        start: name.into(),
                        end: Default::default(),
                    };
                    self.meta.delete(&range);
                }
            }
        }
        self.watched += 1;
        Ok(StoreGlobalConfigResponse::default())
    }

    /// Loads items by name, or all items of a path.
    pub fn load_global_config(
        &self,
        request: LoadGlobalConfigRequest,
    ) -> Result<LoadGlobalConfigResponse, GrpcError> {
        let path = path(&request.config_path)?;
        let items = if request.names.is_empty() {
            let all = items_under(&request.config_path);
            let found = self.meta.within(&all);
            found
                .map(|kv| GlobalConfigItem {
                    // As in PD, the full name.
                    name: String::from_utf8_lossy(&kv.key).into_owned(),
                    payload: kv.value.clone(),
                    kind: EventType::Put.into(),
                    ..GlobalConfigItem::default()
                })
                .collect()
        } else {
            let names = request.names.into_iter();
            names.map(|name| self.global_item(&path, name)).collect()
        };
        Ok(LoadGlobalConfigResponse {
            items,
            revision: self.meta.revision(),
        })
    }

    fn global_item(&self, path: &str, name: String) -> GlobalConfigItem {
        match self.meta.get(format!("{path}{name}").as_bytes()) {
            Some(kv) => GlobalConfigItem {
                name,
                payload: kv.value.clone(),
                kind: EventType::Put.into(),
                ..GlobalConfigItem::default()
            },
            None => GlobalConfigItem {
                error: Some(Error {
                    r#type: ErrorType::GlobalConfigNotFound.into(),
                    message: format!("key {path}{name} not found"),
                }),
                name,
                ..GlobalConfigItem::default()
            },
        }
    }

    /// The changes for a watch since revision `from`, and the revision to continue at. `None` if
    /// there are none. `from` 0 means from now on.
    pub fn watch_global_config(
        &self,
        request: &WatchGlobalConfigRequest,
        from: i64,
    ) -> Result<(Option<WatchGlobalConfigResponse>, i64), GrpcError> {
        path(&request.config_path)?;
        let next = self.meta.revision() + 1;
        if from == 0 {
            return Ok((None, next));
        }
        if from <= self.meta.compacted() {
            let message = format!(
                "required watch revision: {from} is smaller than current compact/min revision {}",
                self.meta.compacted()
            );
            return Ok((
                Some(WatchGlobalConfigResponse {
                    header: self.error_header(ErrorType::DataCompacted, message),
                    revision: self.meta.compacted(),
                    ..WatchGlobalConfigResponse::default()
                }),
                next,
            ));
        }
        let range = items_under(&request.config_path);
        let changes: Vec<_> = self.meta.since(&range, from).map(change).collect();
        let told = (!changes.is_empty()).then(|| WatchGlobalConfigResponse {
            changes,
            revision: self.meta.revision(),
            header: Some(ResponseHeader {
                cluster_id: self.cluster_id,
                error: None,
            }),
        });
        Ok((told, next))
    }
}

fn change(event: &Event) -> GlobalConfigItem {
    let kv = event.kv.clone().unwrap_or_default();
    // A deletion carries the last value.
    let (kind, payload) = match event.r#type() {
        event::EventType::Put => (EventType::Put, kv.value),
        event::EventType::Delete => {
            let before = event.prev_kv.clone().unwrap_or_default();
            (EventType::Delete, before.value)
        }
    };
    GlobalConfigItem {
        name: String::from_utf8_lossy(&kv.key).into_owned(),
        payload,
        kind: kind.into(),
        ..GlobalConfigItem::default()
    }
}

/// The items of an allowed path. PD adds no slash to it, so it can end inside a name.
fn items_under(path: &str) -> Range {
    let is_default = DEFAULT_PATH.starts_with(path);
    Range::prefix(if is_default { DEFAULT_PATH } else { path }.as_bytes())
}

/// The path of a request, with a trailing slash.
fn path(path: &str) -> Result<String, GrpcError> {
    if path.is_empty() {
        return Ok(DEFAULT_PATH.to_owned());
    }
    if !format!("{path}/").starts_with(DEFAULT_PATH) {
        let message = format!("global config path {path:?} is not allowed");
        return Err(GrpcError::new(GrpcCode::InvalidArgument, message));
    }
    Ok(format!("{}/", path.trim_end_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::pd::test_util::pd;

    #[test]
    fn items_are_stored_loaded_and_watched() {
        let mut pd = pd();
        let item = |name: &str, value: &str, kind: EventType| GlobalConfigItem {
            name: name.to_owned(),
            payload: value.to_owned().into(),
            kind: kind.into(),
            ..Default::default()
        };
        let store = |pd: &mut Pd, change| {
            let request = StoreGlobalConfigRequest {
                changes: vec![change],
                ..Default::default()
            };
            pd.store_global_config(request).unwrap();
        };
        store(&mut pd, item("a", "1", EventType::Put));
        let request = LoadGlobalConfigRequest {
            names: vec!["a".to_owned(), "b".to_owned()],
            ..Default::default()
        };
        let loaded = pd.load_global_config(request).unwrap();
        assert_eq!(&loaded.items[0].payload[..], b"1");
        let missing = loaded.items[1].error.as_ref().unwrap();
        assert_eq!(missing.r#type(), ErrorType::GlobalConfigNotFound);
        let watch = WatchGlobalConfigRequest::default();
        let from = loaded.revision + 1;
        assert_eq!(pd.watch_global_config(&watch, from).unwrap(), (None, from));
        store(&mut pd, item("a", "", EventType::Delete));
        let (told, _) = pd.watch_global_config(&watch, from).unwrap();
        let changes = told.unwrap().changes;
        assert_eq!(changes[0].name, "/global/config/a");
        assert_eq!(changes[0].kind(), EventType::Delete);
        assert_eq!(&changes[0].payload[..], b"1");
        let (told, next) = pd.watch_global_config(&watch, 0).unwrap();
        assert!(told.is_none(), "from now on: {told:?}");
        pd.compact_meta(next);
        let (told, _) = pd.watch_global_config(&watch, 1).unwrap();
        let error = told.unwrap().header.unwrap().error.unwrap();
        assert_eq!(error.r#type(), ErrorType::DataCompacted);
    }

    #[test]
    fn a_path_is_below_the_default_path() {
        let pd = pd();
        let request = LoadGlobalConfigRequest {
            config_path: "/elsewhere/".to_owned(),
            ..Default::default()
        };
        let refused = pd.load_global_config(request).unwrap_err();
        assert_eq!(refused.code, GrpcCode::InvalidArgument);
    }
}
