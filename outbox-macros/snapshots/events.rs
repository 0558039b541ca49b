#[automatically_derived]
impl ::outbox_runtime::Payload for ParcelSent {
    const TYPE: &'static str = "parcel.sent";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for ParcelSent {}
::outbox_runtime::__private::describe_event! {
    { event_type : "parcel.sent", formerly : & [], oldest_version : 1u16, latest_version
    : 1u16, compatible_version : < ParcelSent as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(ParcelSent)), retired : false, redactions : & [], check : | raw |
    < ParcelSent as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < ParcelSent >], upcast : | raw
    | ::outbox_runtime::__private::upcast_to_json(< ParcelSent as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for ParcelLost {
    const TYPE: &'static str = "parcel.lost";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for ParcelLost {}
::outbox_runtime::__private::describe_event! {
    { event_type : "parcel.lost", formerly : & [], oldest_version : 1u16, latest_version
    : 1u16, compatible_version : < ParcelLost as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(ParcelLost)), retired : false, redactions : & [], check : | raw |
    < ParcelLost as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < ParcelLost >], upcast : | raw
    | ::outbox_runtime::__private::upcast_to_json(< ParcelLost as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for ParcelWeighed {
    const TYPE: &'static str = "parcel.weighed-v1.kg_2";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    const RETIRED: bool = true;
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
::outbox_runtime::__private::describe_event! {
    { event_type : "parcel.weighed-v1.kg_2", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < ParcelWeighed as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(ParcelWeighed)),
    retired : true, redactions : & [], check : | raw | < ParcelWeighed as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < ParcelWeighed >], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for ParcelScanned {
    const TYPE: &'static str = "parcel.scanned";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for ParcelScanned {}
const _: fn() = || {
    fn assert_optional<T: ::outbox_runtime::__private::OptionalField>() {}
    assert_optional::<Note>();
};
const _: fn() = || {
    fn assert_optional<T: ::outbox_runtime::__private::OptionalField>() {}
    assert_optional::<Box<Option<Vec<String>>>>();
};
::outbox_runtime::__private::describe_event! {
    { event_type : "parcel.scanned", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < ParcelScanned as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(ParcelScanned)),
    retired : false, redactions : & [], check : | raw | < ParcelScanned as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < ParcelScanned >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< ParcelScanned as
    ::outbox_runtime::Payload > ::load(raw)),
}
