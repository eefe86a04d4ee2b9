//! A response in pieces must equal the one that is built at once.

use lockstep_etcd::pb::range_request::{SortOrder, SortTarget};
use lockstep_etcd::{Cursor, Outline, Response};
use prost::Message;

use super::*;

fn pieces(outline: &Outline, view: View<'_>, piece_bytes: usize) -> Result<Vec<u8>, Error> {
    let (mut encoded, mut next) = (Vec::new(), Some(Cursor::default()));
    while let Some(at) = next {
        let piece;
        (piece, next) = outline.piece(view, at, piece_bytes)?;
        encoded.extend(piece);
    }
    Ok(encoded)
}

fn filled() -> Service {
    let mut service = Service::at_latest_level();
    for (key, bytes) in [("c", 1), ("a", 300), ("e", 0), ("b", 20_000), ("d", 5), ("a", 2)] {
        service.run(put(key, vec![7; bytes], 0)).unwrap();
    }
    service
}

#[test]
fn pieces_decode_to_the_whole_response() {
    let mut ranges = vec![everything(4), pb::RangeRequest { count_only: true, ..everything(0) }];
    for target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
        for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            for (limit, min_mod_revision, keys_only) in [(0, 0, false), (2, 0, true), (2, 4, false), (5, 0, false)] {
                let (sort_target, sort_order) = (target.into(), order.into());
                ranges.push(pb::RangeRequest {
                    limit,
                    min_mod_revision,
                    keys_only,
                    sort_target,
                    sort_order,
                    ..everything(0)
                });
            }
        }
    }
    let ranges = || txn(ranges.iter().cloned().map(Operation::RequestRange));
    let nested = txn([ranges(), put("a", "new", 0), txn([put("f", "", 0), txn([]), delete("b", "e")]), ranges()]);
    for operation in [put("b", "", 0), put("z", "", 0), delete("a", "z"), nested] {
        let mut service = filled();
        let receipt = service.run(operation.clone()).unwrap();
        let mut whole = lockstep_etcd::render(Some(service.view()), &operation, &receipt, &mut { UNLIMITED }).unwrap();
        let header = *lockstep_etcd::header_of(&mut whole);
        let outline = Outline::new(service.view(), &operation, &receipt, header, &mut { UNLIMITED }).unwrap();
        // Later writes do not matter.
        service.run(delete("a", "zz")).unwrap();
        for piece_bytes in [1, 100, usize::MAX] {
            let encoded = &*pieces(&outline, service.view(), piece_bytes).unwrap();
            let decoded = match whole {
                Response::ResponsePut(_) => Message::decode(encoded).map(Response::ResponsePut),
                Response::ResponseDeleteRange(_) => Message::decode(encoded).map(Response::ResponseDeleteRange),
                _ => Message::decode(encoded).map(Response::ResponseTxn),
            };
            assert!(decoded.unwrap() == whole && encoded.len() == outline.encoded_len());
        }
    }
}

#[test]
fn compaction_fails_a_piece_and_never_shortens_it() {
    for operation in [delete("a", "z"), txn([Operation::RequestRange(everything(0)), put("z", "", 0)])] {
        let mut service = filled();
        let receipt = service.run(operation.clone()).unwrap();
        let outline = Outline::new(service.view(), &operation, &receipt, None, &mut { UNLIMITED }).unwrap();
        service.run(put("a", "", 0)).unwrap();
        let revision = service.run(put("later", "", 0)).unwrap().revision;
        service.call(Request::Compact { revision }).unwrap();
        service.finish_compaction();
        assert_eq!(pieces(&outline, service.view(), 100), Err(Error::Compacted));
    }
}
