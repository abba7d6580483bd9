//! Many random keys, and a map to compare with.

use std::collections::BTreeMap;

use super::*;
use crate::base::Random;

fn random_bytes(random: &Random, len_max: u64) -> Vec<u8> {
    let len = random.below(len_max) + 1;
    (0..len).map(|_| random.below(256) as u8).collect()
}

type Golden = BTreeMap<Vec<u8>, Vec<u8>>;

fn check_consistent(buffer: &MemBuffer, golden: &Golden) {
    assert_eq!(buffer.len(), golden.len());
    assert_eq!(
        buffer.size(),
        golden.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>()
    );
    check_both_ways(buffer.iter(..).map(pair), &Vec::from_iter(golden.clone()));
    let mut before = None;
    for (key, value) in golden {
        assert_eq!(buffer.get_ref(key).unwrap(), Some(value.as_slice()));
        let own = Some((key.clone(), value.clone()));
        assert_eq!(buffer.iter(key.as_slice()..).next().map(pair), own);
        assert_eq!(buffer.iter(..key.as_slice()).next_back().map(pair), before);
        before = own;
    }
}

/// client-go also removes keys, which only its older tree can do. Here they are undone by stages.
#[test]
fn random_keys() {
    let random = Random::new(42);
    let mut buffer = MemBuffer::new();
    let mut golden = Golden::new();
    let keys = (0..50_000).map(|_| random_bytes(&random, 19));
    let (removed, mut kept): (Vec<_>, Vec<_>) = keys.partition(|_| random.below(100) < 35);
    for key in &kept {
        buffer.put(key, key).unwrap();
        golden.insert(key.clone(), key.clone());
    }
    let stage = buffer.staging();
    let mut all = golden.clone();
    for key in removed {
        buffer.put(&key, &key).unwrap();
        all.insert(key.clone(), key);
    }
    let size: usize = all.keys().map(|key| 2 * key.len()).sum();
    assert_eq!((buffer.len(), buffer.size()), (all.len(), size));
    buffer.cleanup(stage).unwrap();

    while !kept.is_empty() {
        let key = kept.swap_remove(random.below(kept.len() as u64) as usize);
        let value = random_bytes(&random, 19);
        buffer.put(&key, &value).unwrap();
        golden.insert(key, value);
    }
    check_consistent(&buffer, &golden);
}

/// A hundred stages inside one another, of which three in ten are undone.
#[test]
fn random_derive() {
    let random = Random::new(42);
    let mut buffer = MemBuffer::new();
    let mut golden = Golden::new();
    let mut saved = Vec::new();
    for depth in 0..100 {
        saved.push((buffer.staging(), golden.clone()));
        let kind = random.below(3);
        for i in 0..128 + random.below(128) {
            let key = match kind {
                0 => random_bytes(&random, 19),
                1 => (i + depth).to_be_bytes().to_vec(),
                _ => i.to_be_bytes().to_vec(),
            };
            let value = random_bytes(&random, 255);
            buffer.put(&key, &value).unwrap();
            golden.insert(key, value);
        }
    }
    while let Some((stage, before)) = saved.pop() {
        if random.below(10) < 3 && !saved.is_empty() {
            buffer.cleanup(stage).unwrap();
            golden = before;
        } else {
            buffer.release(stage).unwrap();
        }
        if saved.len() % 10 == 0 {
            check_consistent(&buffer, &golden);
        }
    }
}

/// Many stages of one key each, half of them undone.
#[test]
fn random_ab() {
    let random = Random::new(42);
    let mut buffer = MemBuffer::new();
    let mut golden = Golden::new();
    for i in 0..20_000 {
        let key = random_bytes(&random, 19);
        let stage = buffer.staging();
        assert_eq!(stage.depth(), 1);
        buffer.put(&key, &key).unwrap();
        if i % 2 == 0 {
            buffer.cleanup(stage).unwrap();
        } else {
            buffer.release(stage).unwrap();
            golden.insert(key.clone(), key);
        }
        assert_eq!(buffer.is_dirty(), i > 0);
        if i % 5000 == 0 {
            let size: usize = golden.keys().map(|key| 2 * key.len()).sum();
            assert_eq!((buffer.len(), buffer.size()), (golden.len(), size));
            let key = random_bytes(&random, 19);
            let value = golden.get(&key).map(Vec::as_slice);
            assert_eq!(buffer.get_ref(&key).unwrap(), value);
            let from_key = Vec::from_iter(golden.clone().split_off(&key));
            check_both_ways(buffer.iter(key..).map(pair), &from_key);
        }
    }
    check_consistent(&buffer, &golden);
}
