//! Compares the tree with `BTreeMap`, and checks its structure.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use proptest::prelude::*;

use super::node::APPEND_SPLIT;
use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Ways to turn a number into a key: short, with a long prefix, with equal heads, and with trailing zeros.
const KEY_FORMS: [fn(u32) -> Vec<u8>; 4] = [
    |number| number.to_string().into_bytes(),
    |number| format!("/registry/pods/{number:012}").into_bytes(),
    |number| format!("{:02}/same head/{}", number / 100, number % 100).into_bytes(),
    |number| [(number / 8).to_be_bytes().map(|byte| !byte).to_vec(), vec![0; number as usize % 8]].concat(),
];

fn write(tree: &mut Tree, model: &mut Model, key: Vec<u8>, value: Option<Vec<u8>>) {
    let (place, _) = tree.find(&key);
    let (replaced, expected) = match value {
        Some(value) => (tree.set(&place, Value::new(&key, &value)), model.insert(key, value)),
        None => (tree.remove(&place), model.remove(&key)),
    };
    assert_eq!(replaced.as_deref(), expected.as_deref());
}

/// Checks the structure below a node, and returns its number of leaves and its depth.
fn check_node(node: &Node, fences: Fences<'_>) -> (usize, usize) {
    let is_root = fences.lower.is_none() && fences.upper.is_none();
    assert!(is_root || node.entries.len() >= APPEND_SPLIT);
    for (index, entry) in node.entries.iter().enumerate() {
        assert!(fences.lower.is_none_or(|lower| lower.key() <= entry.key()));
        assert!(fences.upper.is_none_or(|upper| entry.key() < upper.key()));
        assert!(node.is_leaf() || entry.is_empty(), "a separator keeps no value alive");
        assert_eq!(node.search(entry.key()), Ok(index));
    }
    if node.is_leaf() {
        return (1, 1);
    }
    assert_eq!(node.children.len(), node.entries.len() + 1);
    let check_child = |index: usize| check_node(&node.children[index], fences.around(&node.entries, index, index));
    let below: Vec<_> = (0..node.children.len()).map(check_child).collect();
    assert!(below.iter().all(|(_, depth)| *depth == below[0].1));
    (below.iter().map(|(leaves, _)| leaves).sum(), below[0].1 + 1)
}

fn check(tree: &Tree, model: &Model) -> (usize, usize) {
    let entries = tree.range(Bound::Unbounded, Bound::Unbounded).map(|entry| (entry.key(), &**entry));
    assert!(entries.eq(model.iter().map(|(key, value)| (&**key, &**value))));
    assert_eq!(tree.len(), model.len());
    assert_eq!(tree.bytes(3), model.iter().map(|(key, value)| (key.len() + value.len() + 3) as u64).sum::<u64>());
    check_node(&tree.root, Fences::default())
}

fn bound() -> impl Strategy<Value = Bound<u32>> {
    prop_oneof![(0..600u32).prop_map(Bound::Included), (0..600u32).prop_map(Bound::Excluded), Just(Bound::Unbounded)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn tree_matches_a_btree_map(
        form in 0..KEY_FORMS.len(),
        runs in proptest::collection::vec((0..600u32, 1..150u32, any::<bool>()), 0..30),
        ranges in proptest::collection::vec((bound(), bound()), 20),
    ) {
        let (key, mut tree, mut model, mut clones) = (KEY_FORMS[form], Tree::default(), Model::new(), Vec::new());
        for (round, (first, count, is_put)) in runs.into_iter().enumerate() {
            for number in first..first + count {
                write(&mut tree, &mut model, key(number), is_put.then(|| vec![round as u8; round % 5]));
            }
            clones.extend((round % 4 == 0).then(|| (tree.clone(), model.clone())));
        }
        for (tree, model) in clones.iter().chain([&(tree.clone(), model.clone())]) {
            check(tree, model);
        }
        for (start, end) in ranges {
            let (start, end) = (start.map(key), end.map(key));
            let bounds = (start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice));
            let expected = model.keys().map(Vec::as_slice).filter(|key| RangeBounds::<[u8]>::contains(&bounds, *key));
            prop_assert!(tree.range(bounds.0, bounds.1).map(Value::key).eq(expected));
            let end = if let Bound::Included(end) | Bound::Excluded(end) = bounds.1 { Some(end) } else { None };
            let below = model.keys().rev().filter(|key| end.is_none_or(|end| key.as_slice() < end));
            prop_assert!(tree.below(end).map(Value::key).eq(below.map(Vec::as_slice)));
        }
    }
}

#[test]
fn inner_nodes_split_and_merge_in_any_order() {
    const KEYS: u32 = 12_000;
    let orders: [fn(u32) -> u32; 3] = [|step| step, |step| KEYS - 1 - step, |step| step * 7919 % KEYS];
    for (round, key) in KEY_FORMS.into_iter().enumerate() {
        let (mut tree, mut model) = (Tree::default(), Model::new());
        (0..KEYS).for_each(|step| write(&mut tree, &mut model, key(orders[round % 3](step)), Some(vec![1])));
        let full = (tree.clone(), model.clone());
        tree.prefetch([&b""[..], &key(7), &key(KEYS), &[0xff; 9]].into_iter());
        for step in 0..KEYS {
            write(&mut tree, &mut model, key(orders[(round + 1) % 3](step)), None);
            if step % 1500 == 0 {
                check(&tree, &model);
            }
        }
        assert_eq!(check(&tree, &model), (1, 1), "an empty tree is one leaf");
        assert!(full.0.below(None).map(Value::key).eq(full.1.keys().rev().map(Vec::as_slice)));
        assert_eq!(check(&full.0, &full.1).1, 3, "the clone is intact and has inner nodes below its root");
    }
}

#[test]
fn appended_keys_leave_nodes_nearly_full() {
    let (mut tree, mut model) = (Tree::default(), Model::new());
    for key in (0..10_000).map(KEY_FORMS[1]) {
        tree.push(Value::new(&key, b"v"));
        model.insert(key, b"v".to_vec());
    }
    assert!(check(&tree, &model).0 <= 10_000 / (CAPACITY - APPEND_SPLIT) + 1);
}
