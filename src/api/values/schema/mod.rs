//! Schemas of kinds. A field has a JSON name, type, protobuf number, list type, patch strategy, enum and default.
//!
//! The schema of the built-in kinds is a generated table. The schemas of custom resources are built at run time in the
//! same format. All code that traverses objects (decoding, pruning, patches, apply, protobuf) traverses a [`Node`] in
//! parallel.

mod table;

use std::borrow::Cow;
use std::sync::{LazyLock, OnceLock};

use serde_json::Value;

use crate::cache::{HeapSize, allocation_bytes};
use crate::release::Release;

/// A name, borrowed from the built-in table or owned by the schema of a custom resource.
pub type Name = Cow<'static, str>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct StructId(u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct TypeId(u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    Struct(StructId),
    List(TypeId),
    /// A map with string keys.
    Map(TypeId),
    String,
    Int32,
    Int64,
    Bool,
    Float,
    /// Bytes, encoded as base64 in JSON.
    Bytes,
    Quantity,
    IntOrString,
    Time,
    MicroTime,
    Duration,
    /// A field set of managed fields: any object, stored unchanged.
    FieldsV1,
    /// Any object with its own `apiVersion` and `kind`, stored unchanged.
    RawExtension,
    /// Any JSON value.
    Json,
    /// A JSON schema (the struct) or a bool, as in a CRD's `additionalProperties`.
    SchemaOrBool(StructId),
    /// A JSON schema or a list of them, as in `items`.
    SchemaOrArray(StructId),
    /// A JSON schema or a list of strings, as in `dependencies`.
    SchemaOrStrings(StructId),
}

impl Type {
    fn is_go_struct(self) -> bool {
        !matches!(
            self,
            Type::List(_)
                | Type::Map(_)
                | Type::String
                | Type::Int32
                | Type::Int64
                | Type::Bool
                | Type::Float
                | Type::Bytes
        )
    }
}

/// How the elements of a list are identified in a merge: not at all, by value or by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ListType {
    #[default]
    Atomic,
    Set,
    Map,
}

/// The `patchStrategy` of a field in a strategic merge patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PatchStrategy {
    pub merge: bool,
    pub replace: bool,
    pub retain_keys: bool,
}

/// A type with the merge rules of the field that uses it.
#[derive(Debug, Clone, PartialEq)]
pub struct TypeDef {
    /// The underlying type.
    pub of: Type,
    /// The Go type name in decoding errors.
    pub go: Name,
    pub list: ListType,
    /// The keys of a list with type [`ListType::Map`].
    pub keys: Box<[Name]>,
    /// The map or struct is atomic: it is owned and replaced as a whole.
    pub atomic: bool,
    /// The list is encoded as a separate protobuf message (`items = 1`).
    pub message: bool,
    /// `null` differs from an absent value (custom resources).
    pub nullable: bool,
    /// An object with `apiVersion`, `kind` and `metadata` (custom resources).
    pub embedded_resource: bool,
    /// The struct describes the value only if it is an object. It may also be a list or a scalar (custom resources).
    pub untyped: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Field {
    /// The name in JSON.
    pub name: Name,
    pub ty: TypeId,
    /// The Go field is a pointer, which distinguishes zero from absent.
    pub pointer: bool,
    pub omit_empty: bool,
    pub omit_zero: bool,
    pub required: bool,
    /// The protobuf field number, or 0 if the field isn't encoded.
    pub number: u32,
    /// The embedded protobuf message that contains the field ([`Field::nested`]), or 0 for the message of the struct.
    pub embedded: u32,
    /// The Go name, or empty if it is the capitalized JSON name: see [`Field::go_name`].
    pub go: Name,
    /// The Go names of the embedded structs that contain the field, joined by dots. Go includes them in errors.
    pub within: Name,
    pub patch: PatchStrategy,
    pub merge_key: Option<Name>,
    /// The values of the enum. For a list, these are the values of its elements.
    pub values: Box<[Name]>,
    pub default: Option<Value>,
}

/// How unknown fields of a struct are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Unknown {
    #[default]
    Drop,
    /// Keep them unchanged (`x-kubernetes-preserve-unknown-fields`).
    Keep,
    /// Keep them as values of this type (`additionalProperties` in addition to `properties`).
    As(TypeId),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Struct {
    /// The Go name: `PodSpec`.
    pub name: Name,
    /// `core/v1`, `meta/v1`.
    pub package: Name,
    pub atomic: bool,
    pub unknown: Unknown,
    /// The embedded messages ([`Field::nested`]), which are encoded even if they are empty.
    pub embeds: Vec<u32>,
    fields: Vec<Field>,
    /// A hash table with open addressing, from field names to their index in `fields` plus one.
    slots: Box<[u16]>,
    /// The fields that are encoded even if they are zero.
    printed: Box<[u16]>,
    wire: Box<[Wire]>,
}

/// A step in encoding a struct as a protobuf message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// The field with this index in [`Struct::fields`].
    Field(u16),
    /// The start of the embedded message with this field number.
    Embedded(u32),
    /// The end of the innermost embedded message.
    End,
}

#[derive(Debug, Default, Clone)]
pub struct Schema {
    structs: Vec<Struct>,
    types: Vec<TypeDef>,
    /// The root types, sorted by group, version and kind.
    kinds: Vec<((Name, Name, Name), TypeId)>,
    /// `None` for custom resources.
    release: Option<Release>,
}

#[doc(hidden)]
impl HeapSize for Schema {
    fn heap_bytes(&self) -> usize {
        let field_bytes = |field: &Field| allocation_bytes(field.name.len()) + field.default.heap_bytes();
        let struct_bytes = |entry: &Struct| {
            let tables =
                [entry.fields.capacity() * size_of::<Field>(), size_of_val(&*entry.slots), size_of_val(&*entry.wire)];
            tables.into_iter().map(allocation_bytes).chain(entry.fields.iter().map(field_bytes)).sum::<usize>()
        };
        let tables = [self.structs.capacity() * size_of::<Struct>(), self.types.capacity() * size_of::<TypeDef>()];
        tables.into_iter().map(allocation_bytes).chain(self.structs.iter().map(struct_bytes)).sum()
    }
}

/// A node of a schema: a type and the field that uses it, if any. Cheap to copy.
#[derive(Debug, Clone, Copy)]
pub struct Node<'a> {
    schema: &'a Schema,
    def: &'a TypeDef,
    field: Option<&'a Field>,
}

/// The schema of the built-in kinds.
pub fn builtin() -> &'static Schema {
    of(Release::DEFAULT)
}

/// The schema of the built-in kinds of a release. It is parsed on first use.
#[doc(hidden)]
pub fn of(release: Release) -> &'static Schema {
    static SCHEMAS: [OnceLock<Schema>; Release::ALL.len()] = [const { OnceLock::new() }; Release::ALL.len()];
    SCHEMAS[release.index()].get_or_init(|| table::read(include_str!("builtin.txt"), release))
}

impl TypeDef {
    pub fn new(of: Type, go: impl Into<Name>) -> Self {
        TypeDef {
            of,
            go: go.into(),
            list: ListType::Atomic,
            keys: Box::default(),
            atomic: false,
            message: false,
            nullable: false,
            embedded_resource: false,
            untyped: false,
        }
    }
}

impl Field {
    pub fn new(name: impl Into<Name>, ty: TypeId) -> Self {
        Field {
            name: name.into(),
            ty,
            pointer: false,
            omit_empty: false,
            omit_zero: false,
            required: false,
            number: 0,
            embedded: 0,
            go: Name::Borrowed(""),
            within: Name::Borrowed(""),
            patch: PatchStrategy::default(),
            merge_key: None,
            values: Box::default(),
            default: None,
        }
    }

    /// Returns the ID of an embedded message in another one: the field numbers from the outermost to the innermost, one
    /// byte each.
    pub fn nested(outer: u32, number: u32) -> u32 {
        outer << 8 | number
    }

    /// Returns the name of the field in its Go struct.
    pub fn go_name(&self) -> String {
        let mut chars = self.name.chars();
        match (self.go.is_empty(), chars.next()) {
            (true, Some(first)) => first.to_uppercase().chain(chars).collect(),
            _ => self.go.to_string(),
        }
    }
}

/// A cheap hash of a field name, from its length and its first, middle and last bytes.
fn hash(name: &[u8]) -> usize {
    let at = |i: usize| name.get(i).copied().map_or(0, usize::from);
    let n = name.len();
    n.wrapping_mul(31) ^ at(0).wrapping_mul(7) ^ at(n / 2).wrapping_mul(131) ^ at(n.wrapping_sub(1)).wrapping_mul(521)
}

impl Struct {
    pub fn new(name: impl Into<Name>) -> Self {
        Struct {
            name: name.into(),
            package: Name::Borrowed(""),
            atomic: false,
            unknown: Unknown::Drop,
            embeds: Vec::new(),
            fields: Vec::new(),
            slots: Box::default(),
            printed: Box::default(),
            wire: Box::default(),
        }
    }

    /// Returns the fields that are encoded even if they are unset.
    pub fn printed(&self) -> impl Iterator<Item = &Field> {
        self.printed.iter().map(|index| &self.fields[usize::from(*index)])
    }

    /// Returns the fields in the order of the Go struct.
    pub fn fields(&self) -> &[Field] {
        &self.fields
    }

    /// Returns the fields and embedded messages in the order of their protobuf numbers.
    pub fn wire(&self) -> &[Wire] {
        &self.wire
    }

    /// Appends the encoding steps for the message `embedded` (see [`Field::embedded`]) and the messages within it.
    fn add_wire(&self, embedded: u32, steps: &mut Vec<Wire>) {
        let fields = (0u16..).zip(&self.fields).filter(|(_, field)| field.embedded == embedded && field.number != 0);
        // Protobuf numbers, each with its field's index, or `None` for an embedded message.
        let mut members: Vec<(u32, Option<u16>)> = fields.map(|(index, field)| (field.number, Some(index))).collect();
        members.extend(self.embeds.iter().filter(|inner| **inner >> 8 == embedded).map(|inner| (inner & 0xff, None)));
        members.sort_unstable();
        for (number, index) in members {
            match index {
                Some(index) => steps.push(Wire::Field(index)),
                None => {
                    steps.push(Wire::Embedded(number));
                    self.add_wire(Field::nested(embedded, number), steps);
                    steps.push(Wire::End);
                }
            }
        }
    }

    pub fn index_of(&self, name: &str) -> Option<usize> {
        let mask = self.slots.len().checked_sub(1)?;
        let mut slot = hash(name.as_bytes()) & mask;
        loop {
            match self.slots[slot] {
                0 => return None,
                found => {
                    let index = usize::from(found) - 1;
                    if self.fields[index].name == name {
                        return Some(index);
                    }
                }
            }
            slot = (slot + 1) & mask;
        }
    }

    pub fn field(&self, name: &str) -> Option<&Field> {
        self.index_of(name).map(|index| &self.fields[index])
    }

    /// Rebuilds the hash table. At least half of the slots stay empty, so that a lookup terminates.
    fn index(&mut self) {
        let size = (self.fields.len() * 2).next_power_of_two().max(2);
        let mut slots = vec![0u16; size].into_boxed_slice();
        for (index, field) in self.fields.iter().enumerate() {
            let mut slot = hash(field.name.as_bytes()) & (size - 1);
            while slots[slot] != 0 {
                slot = (slot + 1) & (size - 1);
            }
            slots[slot] = u16::try_from(index + 1).unwrap_or(0);
        }
        self.slots = slots;
    }
}

impl Schema {
    pub fn add_struct(&mut self, struct_def: Struct) -> StructId {
        self.structs.push(struct_def);
        StructId((self.structs.len() - 1) as u32)
    }

    /// Adds a field to a struct. Call [`Schema::finish`] after the last one. Fields beyond the first 65,534 are
    /// ignored.
    pub fn add_field(&mut self, to: StructId, field: Field) {
        let fields = &mut self.structs[to.0 as usize].fields;
        if fields.len() < usize::from(u16::MAX) - 1 {
            fields.push(field);
        }
    }

    pub fn add_type(&mut self, def: TypeDef) -> TypeId {
        self.types.push(def);
        TypeId((self.types.len() - 1) as u32)
    }

    pub fn add_kind(&mut self, group: Name, version: Name, kind: Name, ty: TypeId) {
        self.kinds.push(((group, version, kind), ty));
    }

    /// Builds the indexes. Must be called after the last addition.
    pub fn finish(&mut self) {
        self.kinds.sort_by(|a, b| a.0.cmp(&b.0));
        for struct_def in &mut self.structs {
            struct_def.index();
            let mut wire = Vec::new();
            struct_def.add_wire(0, &mut wire);
            struct_def.wire = wire.into();
            let is_always_encoded = |field: &Field| {
                // Go's omitempty doesn't omit structs, and scalars such as Time and Quantity are structs in Go.
                let kept = !field.omit_empty || (!field.pointer && self.types[field.ty.0 as usize].of.is_go_struct());
                kept && !field.omit_zero
            };
            struct_def.printed = (0u16..)
                .zip(&struct_def.fields)
                .filter(|(_, f)| is_always_encoded(f))
                .map(|(index, _)| index)
                .collect();
        }
    }

    /// Copies a struct and all types it refers to from another schema, such as `ObjectMeta` for a custom resource. Call
    /// [`Schema::finish`] afterwards.
    pub fn import(&mut self, from: &Schema, id: StructId) -> StructId {
        self.import_struct(from, id, &mut Vec::new())
    }

    fn import_struct(&mut self, from: &Schema, id: StructId, imported: &mut Vec<(StructId, StructId)>) -> StructId {
        if let Some((_, copy)) = imported.iter().find(|(original, _)| *original == id) {
            return *copy;
        }
        let original = from.structure(id);
        let copy = self.add_struct(Struct { fields: Vec::new(), ..original.clone() });
        imported.push((id, copy));
        for field in &original.fields {
            let ty = self.import_type(from, field.ty, imported);
            self.add_field(copy, Field { ty, ..field.clone() });
        }
        copy
    }

    fn import_type(&mut self, from: &Schema, ty: TypeId, imported: &mut Vec<(StructId, StructId)>) -> TypeId {
        let def = from.ty(ty);
        let of = match def.of {
            Type::Struct(id) => Type::Struct(self.import_struct(from, id, imported)),
            Type::SchemaOrBool(id) => Type::SchemaOrBool(self.import_struct(from, id, imported)),
            Type::SchemaOrArray(id) => Type::SchemaOrArray(self.import_struct(from, id, imported)),
            Type::SchemaOrStrings(id) => Type::SchemaOrStrings(self.import_struct(from, id, imported)),
            Type::List(item) => Type::List(self.import_type(from, item, imported)),
            Type::Map(value) => Type::Map(self.import_type(from, value, imported)),
            plain => plain,
        };
        self.add_type(TypeDef { of, ..def.clone() })
    }

    pub fn structure(&self, id: StructId) -> &Struct {
        &self.structs[id.0 as usize]
    }

    pub fn ty(&self, ty: TypeId) -> &TypeDef {
        &self.types[ty.0 as usize]
    }

    pub fn node(&self, ty: TypeId) -> Node<'_> {
        Node { schema: self, def: self.ty(ty), field: None }
    }

    /// Looks up a kind. Kinds such as `DeleteOptions` and `Status` are in every group.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<Node<'_>> {
        self.kind_type(group, version, kind).map(|ty| self.node(ty))
    }

    /// Returns the type ID for [`Schema::kind`].
    pub fn kind_type(&self, group: &str, version: &str, kind: &str) -> Option<TypeId> {
        let find = |group: &str, version: &str| {
            let at = self.kinds.binary_search_by(|((g, v, k), _)| (&**g, &**v, &**k).cmp(&(group, version, kind)));
            at.ok().map(|index| self.kinds[index].1)
        };
        find(group, version).or_else(|| find("*", "v1"))
    }

    /// Returns the struct types. Several types can have the same struct.
    pub fn struct_types(&self) -> impl Iterator<Item = Node<'_>> {
        let structs = self.types.iter().filter(|def| matches!(def.of, Type::Struct(_)));
        structs.map(move |def| Node { schema: self, def, field: None })
    }

    /// Looks up a struct type by its Go package and name: `("meta/v1", "ObjectMeta")`.
    pub fn type_named(&self, package: &str, name: &str) -> Option<Node<'_>> {
        self.struct_types().find(|node| node.as_struct().is_some_and(|of| of.name == name && of.package == package))
    }

    /// Returns the group, version and kind of all served kinds.
    pub fn kinds(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.kinds.iter().map(|((group, version, kind), _)| (&**group, &**version, &**kind))
    }
}

impl<'a> Node<'a> {
    /// The release of a built-in type. For a custom resource, the default release.
    #[doc(hidden)]
    pub fn release(&self) -> Release {
        self.schema.release.unwrap_or(Release::DEFAULT)
    }

    /// The paths of the fields of a value that this type doesn't have, such as `spec.containers[0].color`. Fields that are
    /// `null` or empty don't count.
    #[doc(hidden)]
    pub fn unknown_fields(&self, value: &Value) -> Vec<String> {
        fn is_empty(value: &Value) -> bool {
            value.is_null() || value == "" || value.as_object().is_some_and(|fields| fields.values().all(is_empty))
        }
        let join_path =
            |step: String, path: String| format!("{step}{}{path}", if path.starts_with('[') { "" } else { "." });
        let mut found = Vec::new();
        match (self.ty(), value) {
            (Type::List(item), Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    let inner = self.at(item).unknown_fields(value);
                    found.extend(inner.into_iter().map(|path| join_path(format!("[{index}]"), path)));
                }
            }
            (Type::Struct(_) | Type::Map(_), Value::Object(fields)) => {
                for (name, value) in fields.iter().filter(|(_, value)| !is_empty(value)) {
                    match self.field(name) {
                        Some(node) => {
                            found.extend(
                                node.unknown_fields(value).into_iter().map(|path| join_path(name.to_string(), path)),
                            );
                        }
                        None => found.push(name.to_string()),
                    }
                }
            }
            _ => {}
        }
        found
    }

    pub fn ty(&self) -> Type {
        self.def.of
    }

    pub fn def(&self) -> &'a TypeDef {
        self.def
    }

    /// Returns the field that uses this type. None for the root and for elements of lists and maps.
    pub fn as_field(&self) -> Option<&'a Field> {
        self.field
    }

    pub fn as_struct(&self) -> Option<&'a Struct> {
        match self.def.of {
            Type::Struct(id) => Some(self.schema.structure(id)),
            _ => None,
        }
    }

    /// Returns the node of another type of the same schema.
    pub fn at(&self, ty: TypeId) -> Node<'a> {
        self.schema.node(ty)
    }

    pub fn struct_at(&self, id: StructId) -> &'a Struct {
        self.schema.structure(id)
    }

    pub fn of_field(&self, field: &'a Field) -> Node<'a> {
        Node { schema: self.schema, def: self.schema.ty(field.ty), field: Some(field) }
    }

    /// Returns the node of a struct field or a map value.
    pub fn field(&self, name: &str) -> Option<Node<'a>> {
        match self.def.of {
            Type::Struct(id) => {
                let struct_def = self.schema.structure(id);
                match (struct_def.field(name), struct_def.unknown) {
                    (Some(field), _) => Some(self.of_field(field)),
                    (None, Unknown::As(ty)) => Some(self.at(ty)),
                    _ => None,
                }
            }
            Type::Map(value) => Some(self.at(value)),
            _ => None,
        }
    }

    /// Resolves a path of field names. Lists on the path are replaced by their elements.
    pub fn path(&self, names: &[&str]) -> Option<Node<'a>> {
        names.iter().try_fold(*self, |node, name| node.item().unwrap_or(node).field(name))
    }

    /// Returns the element type of a list.
    pub fn item(&self) -> Option<Node<'a>> {
        match self.def.of {
            Type::List(item) => Some(self.at(item)),
            _ => None,
        }
    }

    /// Returns the value type of a map.
    pub fn value(&self) -> Option<Node<'a>> {
        match self.def.of {
            Type::Map(value) => Some(self.at(value)),
            _ => None,
        }
    }

    pub fn list_type(&self) -> ListType {
        self.def.list
    }

    /// Returns the keys of a list with type [`ListType::Map`], with their defaults. The default of a field that Go
    /// always encodes is its zero value.
    pub fn keys(&self) -> impl Iterator<Item = (&'a str, Option<&'a Value>)> + use<'a> {
        static EMPTY: Value = Value::String(String::new());
        static ZERO: LazyLock<Value> = LazyLock::new(|| 0.into());
        let item = self.item();
        self.def.keys.iter().map(move |key| {
            let default = item.and_then(|item| {
                let struct_def = item.as_struct()?;
                let field = struct_def.field(key)?;
                // In the schemas of custom resources, required fields have no implicit default.
                let defaults_to_zero = field.required && !struct_def.package.is_empty();
                match item.of_field(field).ty() {
                    _ if field.default.is_some() => field.default.as_ref(),
                    Type::String if defaults_to_zero => Some(&EMPTY),
                    Type::Int32 | Type::Int64 if defaults_to_zero => Some(&*ZERO),
                    _ => None,
                }
            });
            (&**key, default)
        })
    }

    pub fn atomic(&self) -> bool {
        self.def.atomic
    }

    pub fn patch_strategy(&self) -> PatchStrategy {
        self.field.map(|field| field.patch).unwrap_or_default()
    }

    /// Returns the `patchMergeKey` of the field.
    pub fn merge_key(&self) -> Option<&'a str> {
        self.field.and_then(|field| field.merge_key.as_deref())
    }

    pub fn required(&self) -> bool {
        self.field.is_some_and(|field| field.required)
    }

    pub fn default(&self) -> Option<&'a Value> {
        self.field.and_then(|field| field.default.as_ref())
    }

    /// Returns the values of the enum, or an empty slice if the field isn't an enum.
    pub fn values(&self) -> &'a [Name] {
        self.field.map(|field| &*field.values).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> Node<'static> {
        builtin().kind("", "v1", "Pod").expect("Pod is in the table")
    }

    #[test]
    fn merge_rules_are_read_from_table() {
        let ports = pod().path(&["spec", "containers", "ports"]).expect("ports");
        assert_eq!(ports.list_type(), ListType::Map);
        let keys: Vec<_> = ports.keys().collect();
        assert_eq!(keys, [("containerPort", Some(&Value::from(0))), ("protocol", Some(&Value::from("TCP")))]);
        assert_eq!(ports.merge_key(), Some("containerPort"));
        assert!(ports.patch_strategy().merge);
        let finalizers = pod().path(&["metadata", "finalizers"]).expect("finalizers");
        assert_eq!(finalizers.list_type(), ListType::Set);
        assert!(pod().path(&["spec", "nodeSelector"]).is_some_and(|node| node.atomic()));
        let deployment = builtin().kind("apps", "v1", "Deployment").expect("Deployment is in the table");
        assert!(deployment.path(&["spec", "selector"]).is_some_and(|node| node.atomic()));
        assert!(deployment.path(&["spec", "strategy"]).is_some_and(|node| node.patch_strategy().retain_keys));
    }

    #[test]
    fn go_metadata_is_read_from_table() {
        let at = |path: &[&str]| pod().path(path).and_then(|node| node.as_field()).expect("field");
        assert!(at(&["spec", "activeDeadlineSeconds"]).pointer);
        assert_eq!(at(&["spec", "containers", "livenessProbe", "httpGet"]).embedded, 1);
        assert_eq!(at(&["spec", "containers", "livenessProbe", "httpGet"]).go_name(), "HTTPGet");
        assert!(at(&["metadata", "creationTimestamp"]).omit_zero);
        assert!(!at(&["spec", "containers"]).omit_empty);
        let policy = pod().path(&["spec", "restartPolicy"]).expect("restartPolicy");
        assert_eq!(policy.def().go, "v1.RestartPolicy");
        assert_eq!(policy.values(), ["Always", "Never", "OnFailure"]);
        let limits = pod().path(&["spec", "containers", "resources", "limits"]).expect("limits");
        assert_eq!(limits.def().go, "v1.ResourceList");
        assert_eq!(limits.value().map(|value| value.ty()), Some(Type::Quantity));
    }

    #[test]
    fn fields_are_found_by_name() {
        for entry in &builtin().structs {
            for (index, field) in entry.fields.iter().enumerate() {
                assert_eq!(entry.index_of(&field.name), Some(index), "{}.{}", entry.name, field.name);
                assert_eq!(entry.index_of(&format!("{}x", field.name)), None);
            }
            assert_eq!(entry.index_of(""), None);
        }
        assert!(builtin().kind("apps", "v1", "DeleteOptions").is_some());
        assert!(builtin().kind("apps", "v1", "Pod").is_none());
    }

    #[test]
    fn structs_can_be_imported_into_another_schema() {
        let meta = pod().field("metadata").expect("metadata");
        let Type::Struct(id) = meta.ty() else { panic!("metadata is a struct") };
        let mut other = Schema::default();
        let copy = other.import(builtin(), id);
        let ty = other.add_type(TypeDef::new(Type::Struct(copy), "v1.ObjectMeta"));
        other.finish();
        let owners = other.node(ty).field("ownerReferences").expect("ownerReferences");
        assert_eq!(owners.keys().next(), Some(("uid", Some(&Value::from("")))));
        assert!(owners.item().and_then(|item| item.field("controller")).is_some_and(|n| n.ty() == Type::Bool));
    }
}
