#[automatically_derived]
impl ::outbox_runtime::Payload for DoorOpened {
    const TYPE: &'static str = "door.opened";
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
impl ::outbox_runtime::DomainEvent for DoorOpened {}
::outbox_runtime::__private::describe_event! {
    { event_type : "door.opened", formerly : & [], oldest_version : 1u16, latest_version
    : 1u16, compatible_version : < DoorOpened as ::outbox_runtime::Payload >
    ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(DoorOpened)), retired : false, redactions : & [], check : | raw |
    < DoorOpened as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < DoorOpened >], upcast : | raw
    | ::outbox_runtime::__private::upcast_to_json(< DoorOpened as
    ::outbox_runtime::Payload > ::load(raw)),
}
