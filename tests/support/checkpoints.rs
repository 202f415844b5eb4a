//! Forges files in the format of `torch.save`, also files that PyTorch would never write.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::DeflateEncoder;

/// A state dict that PyTorch has written. `tests/reference/weights.py` regenerates it.
pub const STATE_DICT: &[u8] = include_bytes!("../../data/fixtures/state_dict.bin");

/// A member of a zip archive.
#[derive(Clone)]
pub struct Member {
    name: String,
    method: u16,
    data: Vec<u8>,
    declared_bytes: u32,
}

impl Member {
    /// Creates an uncompressed member.
    pub fn stored(name: &str, data: &[u8]) -> Member {
        let declared_bytes = data.len() as u32;
        Member { name: name.into(), method: 0, data: data.into(), declared_bytes }
    }

    /// Creates a compressed member that expands to this many mebibytes of zeros.
    pub fn zeros(name: &str, mebibytes: u32) -> Member {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&vec![0; 1 << 20]).expect("in memory");
        encoder.flush().expect("in memory");
        let mut data = encoder.get_ref().repeat(mebibytes as usize);
        // An empty final block ends the stream.
        data.extend([3, 0]);
        Member { name: name.into(), method: 8, data, declared_bytes: mebibytes << 20 }
    }

    /// Makes the headers claim that the member expands to `declared_bytes`.
    pub fn declaring(self, declared_bytes: u32) -> Member {
        Member { declared_bytes, ..self }
    }

    /// Returns the fields that the local header and the central header share, without a checksum.
    fn fields(&self) -> Vec<u8> {
        let mut fields = vec![20, 0, 0, 0];
        fields.extend(self.method.to_le_bytes());
        fields.extend([0; 8]);
        fields.extend((self.data.len() as u32).to_le_bytes());
        fields.extend(self.declared_bytes.to_le_bytes());
        fields.extend((self.name.len() as u32).to_le_bytes());
        fields
    }
}

/// Returns a zip archive of `members`.
pub fn zip(members: &[Member]) -> Vec<u8> {
    zip_with_aliases(members, 0)
}

/// Returns a zip archive whose directory lists the last member `aliases` more times. Like an
/// archive of PyTorch, it ends with both a zip64 record and a classic record.
pub fn zip_with_aliases(members: &[Member], aliases: usize) -> Vec<u8> {
    let mut file = Vec::new();
    let mut directory = Vec::new();
    let mut header = Vec::new();
    for member in members {
        let fields = member.fields();
        let name = member.name.as_bytes();
        let offset = (file.len() as u32).to_le_bytes();
        header = [&b"PK\x01\x02\x14\0"[..], &fields, &[0; 10], &offset, name].concat();
        directory.extend(&header);
        file.extend([&b"PK\x03\x04"[..], &fields, name, &member.data].concat());
    }
    directory.extend(header.repeat(aliases));
    let count = (members.len() + aliases) as u64;
    let start = file.len() as u64;
    let bytes = directory.len() as u64;
    file.extend(directory);
    file.extend(b"PK\x06\x06\x2c\0\0\0\0\0\0\0\x2d\0\x2d\0\0\0\0\0\0\0\0\0");
    file.extend([count, count, bytes, start].map(u64::to_le_bytes).concat());
    file.extend(
        [&b"PK\x06\x07\0\0\0\0"[..], &(start + bytes).to_le_bytes(), &[1, 0, 0, 0]].concat(),
    );
    file.extend(b"PK\x05\x06\0\0\0\0");
    file.extend((count.min(0xffff) as u16).to_le_bytes().repeat(2));
    file.extend([bytes as u32, start as u32].map(u32::to_le_bytes).concat());
    file.extend([0, 0]);
    file
}

/// Returns the members of a checkpoint with `pickle`. The storage `0` has the floats 0 to 5.
pub fn members(pickle: &[u8]) -> Vec<Member> {
    let values = [0f32, 1., 2., 3., 4., 5.].map(f32::to_le_bytes).concat();
    vec![
        Member::stored("archive/data.pkl", pickle),
        Member::stored("archive/version", b"3\n"),
        Member::stored("archive/data/0", &values),
    ]
}

/// Returns the opcodes that push a string.
pub fn text(text: &str) -> Vec<u8> {
    [&b"X"[..], &(text.len() as u32).to_le_bytes(), text.as_bytes()].concat()
}

fn integer(value: i64) -> Vec<u8> {
    [&b"\x8a\x08"[..], &value.to_le_bytes()].concat()
}

fn tuple(values: &[i64]) -> Vec<u8> {
    let items: Vec<u8> = values.iter().copied().flat_map(integer).collect();
    [&b"("[..], &items, b"t"].concat()
}

/// Returns the opcodes that push a view of the storage of [`members`].
pub fn tensor(start: i64, shape: &[i64], strides: &[i64]) -> Vec<u8> {
    [
        &b"ctorch._utils\n_rebuild_tensor_v2\n(("[..],
        &text("storage"),
        b"ctorch\nFloatStorage\n",
        &text("0"),
        &text("cuda:3"),
        b"K\x06tQ",
        &integer(start),
        &tuple(shape),
        &tuple(strides),
        b"\x89ccollections\nOrderedDict\n)RtR",
    ]
    .concat()
}

/// Returns the pickle of a dict. Each item has a key, and the opcodes that push its value.
pub fn dict(items: &[(&str, &[u8])]) -> Vec<u8> {
    let mut pickle = b"\x80\x02}(".to_vec();
    for (key, value) in items {
        pickle.extend(text(key));
        pickle.extend(*value);
    }
    pickle.extend(b"u.");
    pickle
}

/// Returns checkpoints that are built to exhaust a reader's memory or stack, with descriptions.
pub fn bombs() -> Vec<(&'static str, Vec<u8>)> {
    let plain = members(&dict(&[]));
    let plain_and = |more: &[Member]| zip(&[&plain, more].concat());
    let pickle = |opcodes: &[u8]| zip(&members(&[b"\x80\x02N", opcodes, b"."].concat()));
    let storage = Member::zeros("archive/data/1", 4000);
    let small = vec![Member::zeros("archive/data/1", 1); 1000];
    vec![
        ("compressed pickle", zip(&[Member::zeros("archive/data.pkl", 4000)])),
        ("compressed storage", plain_and(std::slice::from_ref(&storage))),
        ("compressed storage that understates its size", plain_and(&[storage.declaring(24)])),
        ("many small compressed storages", plain_and(&small)),
        ("overlapping members", zip_with_aliases(&plain, 1000)),
        ("very many members", zip_with_aliases(&plain, 200_000)),
        ("long pickle", pickle(&text(&"a".repeat(1000)).repeat(9000))),
        ("deep stack", pickle(&b"N".repeat(2_000_000))),
        ("many marks", pickle(&b"(".repeat(2_000_000))),
        ("large memo", pickle(&b"\x94".repeat(2_000_000))),
        ("deeply nested tuples", pickle(&b"\x85".repeat(2_000_000))),
        ("many empty dicts", pickle(&b"}".repeat(2_000_000))),
        ("many small dicts", pickle(&b"}\x8c\0Ns".repeat(500_000))),
    ]
}

/// Writes a safetensors file whose tensors have these names, types and shapes, and only zeros. The
/// file is sparse.
pub fn write_zeros(path: &std::path::Path, tensors: &[(String, &str, Vec<u64>)]) {
    let mut header = serde_json::Map::new();
    let mut start = 0;
    for (name, dtype, shape) in tensors {
        let bits: u64 = dtype.trim_start_matches(char::is_alphabetic).parse().expect("a width");
        let end = start + shape.iter().product::<u64>() * bits / 8;
        let entry =
            serde_json::json!({"dtype": dtype, "shape": shape, "data_offsets": [start, end]});
        header.insert(name.clone(), entry);
        start = end;
    }
    let header = serde_json::to_vec(&header).expect("plain values serialize to JSON");
    let head = [&(header.len() as u64).to_le_bytes()[..], &header].concat();
    std::fs::write(path, &head).expect("the file is writable");
    let file = std::fs::File::options().write(true).open(path).expect("the file is writable");
    file.set_len(head.len() as u64 + start).expect("the file can be extended");
}
