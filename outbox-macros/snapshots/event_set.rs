#[automatically_derived]
impl ::outbox_runtime::Payload for CustomerRenamed {
    const TYPE: &'static str = "customer.renamed";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for CustomerRenamed {}
::outbox_runtime::__private::describe_event! {
    { event_type : "customer.renamed", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < CustomerRenamed as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(CustomerRenamed)),
    retired : false, redactions : & [], check : | raw | < CustomerRenamed as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < CustomerRenamed >], type_names : &
    [::core::any::type_name:: < CustomerRenamed >], show : & [| raw | < CustomerRenamed
    as ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("name", ::outbox_runtime::__private::Show::new(& _event.name)
    .show())]))], upcast : | raw | ::outbox_runtime::__private::upcast_to_json(<
    CustomerRenamed as ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < CustomerRenamed >,
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CustomerMoved {
    const TYPE: &'static str = "customer.moved";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for CustomerMoved {}
::outbox_runtime::__private::describe_event! {
    { event_type : "customer.moved", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < CustomerMoved as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(CustomerMoved)),
    retired : false, redactions : & [], check : | raw | < CustomerMoved as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < CustomerMoved >], type_names : &
    [::core::any::type_name:: < CustomerMoved >], show : & [| raw | < CustomerMoved as
    ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("address", ::outbox_runtime::__private::Show::new(& _event
    .address).show())]))], upcast : | raw | ::outbox_runtime::__private::upcast_to_json(<
    CustomerMoved as ::outbox_runtime::Payload > ::load(raw)), rewrite :
    ::outbox_runtime::__private::rewrite_json:: < CustomerMoved >,
}
#[automatically_derived]
impl ::outbox_runtime::Payload for CustomerDetailsChanged {
    const TYPE: &'static str = "customer.details_changed";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    const RETIRED: bool = true;
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
::outbox_runtime::__private::describe_event! {
    { event_type : "customer.details_changed", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < CustomerDetailsChanged as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(CustomerDetailsChanged)), retired : true, redactions : & [], check
    : | raw | < CustomerDetailsChanged as ::outbox_runtime::Payload > ::load(raw)
    .map(::core::mem::drop), } schemas : & [::outbox_runtime::__private::schema_of:: <
    CustomerDetailsChanged >], type_names : & [::core::any::type_name:: <
    CustomerDetailsChanged >], show : & [| raw | < CustomerDetailsChanged as
    ::outbox_runtime::Payload > ::load(raw).map(| _event |
    ::std::vec::Vec::from([("name", ::outbox_runtime::__private::Show::new(& _event.name)
    .show()), ("address", ::outbox_runtime::__private::Show::new(& _event.address)
    .show())]))], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for CustomerEvent {
    const __HAS_SPLIT: ::core::primitive::bool = true;
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <CustomerRenamed as ::outbox_runtime::Payload>::external_steps(steps);
        <CustomerMoved as ::outbox_runtime::Payload>::external_steps(steps);
        <CustomerDetailsChanged as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn __type_names() -> ::std::vec::Vec<&'static ::core::primitive::str> {
        ::std::vec::Vec::from([
            ::core::any::type_name::<CustomerRenamed>(),
            ::core::any::type_name::<CustomerMoved>(),
            ::core::any::type_name::<CustomerDetailsChanged>(),
        ])
    }
    fn event_types(types: &mut ::std::vec::Vec<&'static ::core::primitive::str>) {
        types.push(<CustomerRenamed as ::outbox_runtime::Payload>::TYPE);
        types
            .extend_from_slice(<CustomerRenamed as ::outbox_runtime::Payload>::FORMERLY);
        types.push(<CustomerMoved as ::outbox_runtime::Payload>::TYPE);
        types.extend_from_slice(<CustomerMoved as ::outbox_runtime::Payload>::FORMERLY);
        types.push(<CustomerDetailsChanged as ::outbox_runtime::Payload>::TYPE);
        types
            .extend_from_slice(
                <CustomerDetailsChanged as ::outbox_runtime::Payload>::FORMERLY,
            );
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::event::DecodeError,
    > {
        if ::outbox_runtime::__private::has_type(
            raw,
            <CustomerRenamed as ::outbox_runtime::Payload>::TYPE,
            <CustomerRenamed as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <CustomerRenamed as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Renamed(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <CustomerMoved as ::outbox_runtime::Payload>::TYPE,
            <CustomerMoved as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <CustomerMoved as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Moved(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <CustomerDetailsChanged as ::outbox_runtime::Payload>::TYPE,
            <CustomerDetailsChanged as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            let split: fn(
                CustomerDetailsChanged,
                &::outbox_runtime::EventContext,
            ) -> ::core::result::Result<
                ::std::vec::Vec<Self>,
                ::outbox_runtime::BoxError,
            > = split_details;
            return split(
                    <CustomerDetailsChanged as ::outbox_runtime::Payload>::load(raw)?,
                    &raw.context,
                )
                .map_err(|source| {
                    ::outbox_runtime::event::DecodeError::upcast(
                        <CustomerDetailsChanged as ::outbox_runtime::Payload>::TYPE,
                        raw.schema_version,
                        source,
                    )
                });
        }
        ::core::result::Result::Err(
            ::outbox_runtime::event::DecodeError::unknown_type(&raw.event_type),
        )
    }
}
#[automatically_derived]
impl ::core::convert::From<CustomerRenamed> for CustomerEvent {
    fn from(event: CustomerRenamed) -> Self {
        Self::Renamed(event)
    }
}
#[automatically_derived]
impl ::core::convert::From<CustomerMoved> for CustomerEvent {
    fn from(event: CustomerMoved) -> Self {
        Self::Moved(event)
    }
}
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< CustomerRenamed as
        ::outbox_runtime::Payload > ::TYPE, < CustomerRenamed as
        ::outbox_runtime::Payload > ::FORMERLY, < CustomerMoved as
        ::outbox_runtime::Payload > ::TYPE, < CustomerMoved as ::outbox_runtime::Payload
        > ::FORMERLY),
        "`CustomerRenamed` and `CustomerMoved` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< CustomerRenamed as
        ::outbox_runtime::Payload > ::TYPE, < CustomerRenamed as
        ::outbox_runtime::Payload > ::FORMERLY, < CustomerDetailsChanged as
        ::outbox_runtime::Payload > ::TYPE, < CustomerDetailsChanged as
        ::outbox_runtime::Payload > ::FORMERLY),
        "`CustomerRenamed` and `CustomerDetailsChanged` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< CustomerMoved as
        ::outbox_runtime::Payload > ::TYPE, < CustomerMoved as ::outbox_runtime::Payload
        > ::FORMERLY, < CustomerDetailsChanged as ::outbox_runtime::Payload > ::TYPE, <
        CustomerDetailsChanged as ::outbox_runtime::Payload > ::FORMERLY),
        "`CustomerMoved` and `CustomerDetailsChanged` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < CustomerEvent as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for OnlyMoves {
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <CustomerMoved as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn __type_names() -> ::std::vec::Vec<&'static ::core::primitive::str> {
        ::std::vec::Vec::from([::core::any::type_name::<CustomerMoved>()])
    }
    fn event_types(types: &mut ::std::vec::Vec<&'static ::core::primitive::str>) {
        types.push(<CustomerMoved as ::outbox_runtime::Payload>::TYPE);
        types.extend_from_slice(<CustomerMoved as ::outbox_runtime::Payload>::FORMERLY);
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::event::DecodeError,
    > {
        if ::outbox_runtime::__private::has_type(
            raw,
            <CustomerMoved as ::outbox_runtime::Payload>::TYPE,
            <CustomerMoved as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <CustomerMoved as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Moved(event)]));
        }
        ::core::result::Result::Err(
            ::outbox_runtime::event::DecodeError::unknown_type(&raw.event_type),
        )
    }
}
#[automatically_derived]
impl ::core::convert::From<CustomerMoved> for OnlyMoves {
    fn from(event: CustomerMoved) -> Self {
        Self::Moved(event)
    }
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < OnlyMoves as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for Nothing {
    #[inline]
    fn decode(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::event::DecodeError,
    > {
        ::core::result::Result::Err(
            ::outbox_runtime::event::DecodeError::unknown_type(&raw.event_type),
        )
    }
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < Nothing as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
