//! Imports loaded states into the etcd machine, and continues from them.

use lockstep_machine::Export;

use super::*;
use crate::{Budget, Operation, Receipt, Request, View};

const REVISION: i64 = 100;

fn kv(key: &str, [create_revision, mod_revision, version]: [i64; 3], lease: i64) -> pb::KeyValue {
    let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(format!("value of {key}")));
    pb::KeyValue { key, value, create_revision, mod_revision, version, lease }
}

/// Returns keys that share revisions, a value that overflows its event, a living lease and an expired one.
fn keys() -> Vec<pb::KeyValue> {
    let large = pb::KeyValue { value: vec![7; REQUEST_BYTES_MAX - 1].into(), ..kv("c", [40, 40, 1], 0) };
    vec![kv("a", [5, 40, 3], 0), kv("b", [40, 40, 1], 7), large, kv("d", [9, REVISION, 8], 0), kv("e", [2, 2, 1], -9)]
}

fn imported(keys: Vec<pb::KeyValue>) -> Sandbox {
    let mut loader = Loader::for_machine(&Sandbox::genesis().machine, REVISION).unwrap();
    loader.lease(7, 60, 9).unwrap();
    keys.into_iter().for_each(|kv| loader.key(kv).unwrap());
    import(loader)
}

fn import(loader: Loader) -> Sandbox {
    let mut sandbox = Sandbox::new(Arc::new(Etcd));
    sandbox.block(&[Command::SetFeatureLevel { level: FeatureLevel::IMPORTS }]);
    for step in Export::new(&loader.finish().unwrap()).steps() {
        sandbox.block(&[Command::Import(step)]);
    }
    assert_eq!(view(&sandbox).head().revision, REVISION);
    sandbox.restart().unwrap();
    sandbox
}

fn view(sandbox: &Sandbox) -> View<'_> {
    View::Live(sandbox.executor().store())
}

fn read(sandbox: &Sandbox, revision: i64) -> Result<Vec<pb::KeyValue>, Error> {
    let all = Bytes::from_static(&[0]);
    let request = pb::RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
    let mut budget = Budget { entries: u64::MAX, bytes: usize::MAX };
    crate::range(view(sandbox), &request, None, &mut budget).map(|response| response.kvs)
}

fn put(sandbox: &mut Sandbox, key: &'static str) -> i64 {
    let put = pb::PutRequest { key: key.into(), value: format!("value of {key}").into(), ..Default::default() };
    Receipt::decode(&sandbox.call(Request::Operation(Operation::RequestPut(put)).encode()).unwrap()).unwrap().revision
}

#[test]
fn keys_are_readable_at_the_revision_and_not_before() {
    let sandbox = imported(keys());
    assert!(read(&sandbox, REVISION) == Ok(keys()) && read(&sandbox, 0) == Ok(keys()));
    assert_eq!(read(&sandbox, REVISION - 1), Err(Error::Compacted));
    assert_eq!(read(&sandbox, REVISION + 1), Err(Error::FutureRevision));
    let head = view(&sandbox).head();
    assert!(Position::first(REVISION) < head.retained && head.retained <= Position::first(REVISION + 1));
    assert!(!head.is_compacting());
}

#[test]
fn history_starts_at_the_revision_once_its_deletes_are_known() {
    let with_deletes = |deleted: &[&str]| {
        let mut loader = Loader::for_machine(&Sandbox::genesis().machine, REVISION).unwrap();
        loader.deletes(deleted.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect()).unwrap();
        loader.key(kv("d", [9, REVISION, 8], 0)).unwrap();
        import(loader)
    };
    let oldest = |sandbox: &Sandbox| crate::watch::oldest_revision(&view(sandbox).head());
    assert_eq!(oldest(&with_deletes(&[&"k".repeat(KEY_BYTES_MAX + 1)])), REVISION + 1);
    let mut sandbox = with_deletes(&["gone"]);
    let events = |sandbox: &Sandbox| {
        Vec::from_iter(view(sandbox).events(Position::default()).map(|it| (it.key().to_vec(), it.meta.is_delete())))
    };
    assert_eq!(oldest(&sandbox), REVISION);
    assert_eq!(events(&sandbox), [(b"gone".to_vec(), true), (b"d".to_vec(), false)]);
    assert_eq!(read(&sandbox, REVISION), Ok(vec![kv("d", [9, REVISION, 8], 0)]));

    let revision = put(&mut sandbox, "gone");
    sandbox.call(Request::Compact { revision }.encode()).unwrap();
    sandbox.advance(1000);
    assert_eq!(events(&sandbox), [(b"d".to_vec(), false), (b"gone".to_vec(), false)]);
    assert_eq!(read(&sandbox, 0).unwrap()[1], kv("gone", [revision, revision, 1], 0));
}

#[test]
fn permissions_that_etcd_ignores_are_dropped() {
    use crate::pb::authpb::{Permission, Role};
    let permission =
        |(key, end): (&'static str, &'static str)| Permission { key: key.into(), range_end: end.into(), perm_type: 2 };
    let (ignored, valid) =
        ([("", "\0"), ("", "b"), ("", ""), ("b", "a"), ("b", "b")], [("a", ""), ("a", "b"), ("c", "\0")]);
    let role = Role { name: "app".into(), key_permission: ignored.into_iter().chain(valid).map(permission).collect() };
    let mut loader = Loader::new(REVISION).unwrap();
    loader.accounts(Accounts { roles: vec![role], ..Accounts::default() }).unwrap();
    let state = loader.finish().unwrap();
    assert_eq!(View::Live(state.store()).role(b"app").unwrap().key_permission, valid.map(permission));
}

#[test]
fn many_keys_of_one_revision_span_batches() {
    let keys: Vec<_> = (0..2 * BATCH_ENTRIES).map(|index| kv(&format!("{index:05}"), [3, 3, 1], 7)).collect();
    let sandbox = imported(keys.clone());
    assert!(read(&sandbox, REVISION) == Ok(keys));
    assert_eq!(view(&sandbox).lease(7).unwrap().keys, 2 * BATCH_ENTRIES as u64);
}

#[test]
fn put_continues_the_revisions_and_the_version() {
    let mut sandbox = imported(keys());
    assert_eq!(put(&mut sandbox, "a"), REVISION + 1);
    assert_eq!(read(&sandbox, 0).unwrap()[0], kv("a", [5, REVISION + 1, 4], 0));
    assert!(read(&sandbox, REVISION) == Ok(keys()));
    let events: Vec<_> = view(&sandbox).events(Position::after(REVISION)).collect();
    assert_eq!(events.iter().map(|event| view(&sandbox).previous(event)).collect::<Vec<_>>(), [Some(keys().remove(0))]);
}

#[test]
fn compaction_removes_only_replaced_imported_values() {
    let mut sandbox = imported(keys());
    put(&mut sandbox, "c");
    let revision = put(&mut sandbox, "f");
    let before = read(&sandbox, 0).unwrap();
    sandbox.call(Request::Compact { revision }.encode()).unwrap();
    sandbox.advance(1000);
    sandbox.restart().unwrap();
    assert_eq!(view(&sandbox).events(Position::default()).count(), before.len());
    assert_eq!(read(&sandbox, revision), Ok(before));
    assert!(sandbox.executor().stats().state_bytes < 10_000);
}

#[test]
fn leases_expire_after_their_remaining_time() {
    let mut sandbox = imported(keys());
    let mut after = |milliseconds| {
        sandbox.advance(milliseconds);
        let keys: Vec<u8> = read(&sandbox, 0).unwrap().iter().map(|kv| kv.key[0]).collect();
        let clock = sandbox.executor().context().clock;
        (
            String::from_utf8(keys).unwrap(),
            view(&sandbox).lease(7).map(|lease| (lease.ttl, view(&sandbox).remaining(&lease, clock))),
        )
    };
    assert_eq!(after(0), ("abcde".to_owned(), Some((60, 9))));
    assert_eq!(after(2000), ("abcde".to_owned(), Some((60, 7))));
    assert_eq!(after(1000), ("abcd".to_owned(), Some((60, 6))));
    assert_eq!(after(7000), ("abcd".to_owned(), Some((60, 0))));
    assert_eq!(after(1000), ("acd".to_owned(), None));
}

#[test]
fn oversized_and_impossible_keys_are_refused() {
    let error = |kv| {
        let mut loader = Loader::new(REVISION).unwrap();
        loader.key(self::kv("b", [2, 2, 1], 0)).unwrap();
        loader.key(kv).unwrap_err().to_string()
    };
    let long = error(kv(&"k".repeat(KEY_BYTES_MAX + 1), [2, 2, 1], 0));
    assert!(long.ends_with("k...\" has 4001 bytes, but the limit is 4000") && long.len() < 300, "{long}");
    let large = pb::KeyValue { value: vec![0; REQUEST_BYTES_MAX].into(), ..kv("c\n", [2, 2, 1], 0) };
    assert_eq!(error(large), r#"the key "c\n" and its value have 1572866 bytes, but the limit is 1572864"#);
    assert_eq!(error(kv("b", [2, 2, 1], 0)), r#"the order of the key "b" is invalid"#);
    for numbers in [[2, REVISION + 1, 1], [3, 2, 1], [0, 2, 1], [2, 2, 0], [2, 2, i64::MAX]] {
        assert_eq!(error(kv("c", numbers, 0)), r#"a revision or the version of the key "c" is invalid"#);
    }
    assert!([0, -1, i64::MAX].into_iter().all(|revision| Loader::new(revision).is_err()));
}

#[test]
fn restore_keeps_the_keys_and_compacts_the_revisions_that_were_lost() {
    let mut restored = Sandbox::new(Arc::new(Etcd));
    restored.block(&[Command::SetFeatureLevel { level: FeatureLevel::CLOCKS }]);
    for step in Export::renumbered(imported(keys()).executor()).steps() {
        restored.block(&[Command::Import(step)]);
    }
    restored.restart().unwrap();
    restored.advance(1_000);
    assert!(!view(&restored).head().is_compacting());
    assert_eq!(read(&restored, 0), Ok(keys()));
    assert_eq!(read(&restored, REVISION + 1_000_000_000), Err(Error::Compacted));
}
