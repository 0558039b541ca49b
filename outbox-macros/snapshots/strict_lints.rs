#[automatically_derived]
impl ::outbox_runtime::Payload for StrictOpened {
    const TYPE: &'static str = "strict.opened";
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
impl ::outbox_runtime::DomainEvent for StrictOpened {}
::outbox_runtime::__private::describe_event! {
    { event_type : "strict.opened", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < StrictOpened as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictOpened)),
    retired : false, redactions : & [], check : | raw | < StrictOpened as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictOpened >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< StrictOpened as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictClosed {
    const TYPE: &'static str = "strict.closed";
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
impl ::outbox_runtime::DomainEvent for StrictClosed {}
::outbox_runtime::__private::describe_event! {
    { event_type : "strict.closed", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < StrictClosed as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictClosed)),
    retired : false, redactions : & [], check : | raw | < StrictClosed as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictClosed >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< StrictClosed as
    ::outbox_runtime::Payload > ::load(raw)),
}
///Version 1 of the `strict.sealed` payload, generated from the changelog of [`StrictSealed`].
#[allow(private_interfaces)]
#[allow(non_snake_case, reason = "another program reads it by this name")]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct StrictSealedV1 {
    ///The `sealNumber` field of version 1.
    pub sealNumber: u32,
    ///The `colour` field of version 1.
    pub colour: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictSealedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictSealedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictSealedV1 {
    const TYPE: &'static str = "strict.sealed";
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
impl ::outbox_runtime::Payload for StrictSealed {
    const TYPE: &'static str = "strict.sealed";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictSealedV1>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
#[allow(non_snake_case, reason = "another program reads it by this name")]
impl ::outbox_runtime::UpcastFrom<StrictSealedV1> for StrictSealed {
    #[inline]
    fn upcast_from(
        old: StrictSealedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.sealNumber, &old.colour);
        ::core::result::Result::Ok(Self {
            sealNumber: old.sealNumber,
            by: String::new(),
        })
    }
}
#[doc(hidden)]
#[allow(non_snake_case, reason = "another program reads it by this name")]
pub type StrictSealedV2 = StrictSealed;
const _: ::core::marker::PhantomData<(StrictSealedV1, StrictSealedV2)> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for StrictSealed {}
::outbox_runtime::__private::describe_event! {
    { event_type : "strict.sealed", formerly : & [], oldest_version : 1u16,
    latest_version : 2u16, compatible_version : < StrictSealed as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictSealed)),
    retired : false, redactions : & [], check : | raw | < StrictSealed as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictSealedV1 >,
    ::outbox_runtime::__private::schema_of:: < StrictSealed >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< StrictSealed as
    ::outbox_runtime::Payload > ::load(raw)),
}
///Version 1 of the `strict.hinged` payload, generated from the changelog of [`StrictHinged`].
#[doc(hidden)]
struct StrictHingedV1(::outbox_runtime::__private::Json);
#[automatically_derived]
impl ::core::fmt::Debug for StrictHingedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictHingedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictHingedV1 {
    const TYPE: &'static str = "strict.hinged";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::json::<Self>(raw).map(Self)
    }
}
///Version 2 of the `strict.hinged` payload, generated from the changelog of [`StrictHinged`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
struct StrictHingedV2 {
    ///The `hinges` field of version 2.
    hinges: u8,
    ///The `maker` field of version 2.
    maker: String,
    ///The `colour` field of version 2.
    colour: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictHingedV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictHingedV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictHingedV2 {
    const TYPE: &'static str = "strict.hinged";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictHingedV1>(raw)
    }
}
///Version 3 of the `strict.hinged` payload, generated from the changelog of [`StrictHinged`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
struct StrictHingedV3 {
    ///The `hinges` field of version 3.
    hinges: u8,
    ///The `maker` field of version 3.
    maker: String,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictHingedV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictHingedV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictHingedV3 {
    const TYPE: &'static str = "strict.hinged";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictHingedV2>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictHinged {
    const TYPE: &'static str = "strict.hinged";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictHingedV3>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictHingedV1> for StrictHingedV2 {
    #[inline]
    fn upcast_from(
        old: StrictHingedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let convert: fn(
            ::outbox_runtime::__private::Json,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<::outbox_runtime::__private::Json, _> = counted;
        ::outbox_runtime::__private::from_json(&convert(old.0, cx)?)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictHingedV2> for StrictHingedV3 {
    #[inline]
    fn upcast_from(
        old: StrictHingedV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.hinges, &old.maker, &old.colour);
        ::core::result::Result::Ok(Self {
            hinges: old.hinges,
            maker: old.maker,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictHingedV3> for StrictHinged {
    #[inline]
    fn upcast_from(
        old: StrictHingedV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.hinges, &old.maker);
        let convert: fn(
            StrictHingedV3,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> = oiled;
        convert(old, cx)
    }
}
#[doc(hidden)]
type StrictHingedV4 = StrictHinged;
const _: ::core::marker::PhantomData<
    (StrictHingedV1, StrictHingedV2, StrictHingedV3, StrictHingedV4),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for StrictHinged {}
::outbox_runtime::__private::describe_event! {
    { event_type : "strict.hinged", formerly : & [], oldest_version : 2u16,
    latest_version : 4u16, compatible_version : < StrictHinged as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictHinged)),
    retired : false, redactions : & [], check : | raw | < StrictHinged as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictHingedV2 >,
    ::outbox_runtime::__private::schema_of:: < StrictHingedV3 >,
    ::outbox_runtime::__private::schema_of:: < StrictHinged >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< StrictHinged as
    ::outbox_runtime::Payload > ::load(raw)),
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictToggled {
    const TYPE: &'static str = "strict.toggled";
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
    { event_type : "strict.toggled", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < StrictToggled as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictToggled)),
    retired : true, redactions : & [], check : | raw | < StrictToggled as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictToggled >], upcast : | _ |
    ::core::result::Result::Ok(::core::option::Option::None),
}
///Version 1 of the `strict.locked` payload, generated from the changelog of [`StrictLocked`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct StrictLockedV1 {
    ///The `name` field of version 1.
    pub name: String,
    ///The `reason` field of version 1.
    pub reason: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictLockedV1 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictLockedV1").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictLockedV1 {
    const TYPE: &'static str = "strict.locked";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
///Version 2 of the `strict.locked` payload, generated from the changelog of [`StrictLocked`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct StrictLockedV2 {
    ///The `name` field of version 2.
    pub name: String,
    ///The `times` field of version 2.
    pub times: u8,
    ///The `reason` field of version 2.
    pub reason: Option<String>,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictLockedV2 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictLockedV2").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictLockedV2 {
    const TYPE: &'static str = "strict.locked";
    const VERSION: u16 = 2u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictLockedV1>(raw)
    }
}
///Version 3 of the `strict.locked` payload, generated from the changelog of [`StrictLocked`].
#[allow(private_interfaces)]
#[derive(
    ::outbox_runtime::__private::serde::Deserialize,
    ::outbox_runtime::__private::schemars::JsonSchema
)]
#[serde(crate = "::outbox_runtime::__private::serde")]
#[schemars(crate = "::outbox_runtime::__private::schemars")]
pub struct StrictLockedV3 {
    ///The `by` field of version 3.
    pub by: String,
    ///The `times` field of version 3.
    pub times: u8,
}
#[automatically_derived]
impl ::core::fmt::Debug for StrictLockedV3 {
    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
        f.debug_struct("StrictLockedV3").finish_non_exhaustive()
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictLockedV3 {
    const TYPE: &'static str = "strict.locked";
    const VERSION: u16 = 3u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictLockedV2>(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::Payload for StrictLocked {
    const TYPE: &'static str = "strict.locked";
    const VERSION: u16 = 4u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<Self, ::outbox_runtime::DecodeError> {
        ::outbox_runtime::__private::parse_or_upcast::<Self, StrictLockedV3>(raw)
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictLockedV1> for StrictLockedV2 {
    #[inline]
    fn upcast_from(
        old: StrictLockedV1,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.name, &old.reason);
        ::core::result::Result::Ok(Self {
            name: old.name,
            times: 1,
            reason: old.reason,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictLockedV2> for StrictLockedV3 {
    #[inline]
    fn upcast_from(
        old: StrictLockedV2,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.name, &old.times, &old.reason);
        ::core::result::Result::Ok(Self {
            by: old.name,
            times: old.times,
        })
    }
}
#[automatically_derived]
#[allow(clippy::useless_conversion)]
impl ::outbox_runtime::UpcastFrom<StrictLockedV3> for StrictLocked {
    #[inline]
    fn upcast_from(
        old: StrictLockedV3,
        cx: &::outbox_runtime::EventContext,
    ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> {
        let _ = (cx, &old, &old.by, &old.times);
        let convert: fn(
            StrictLockedV3,
            &::outbox_runtime::EventContext,
        ) -> ::core::result::Result<Self, ::outbox_runtime::BoxError> = turned;
        convert(old, cx)
    }
}
#[doc(hidden)]
pub type StrictLockedV4 = StrictLocked;
const _: ::core::marker::PhantomData<
    (StrictLockedV1, StrictLockedV2, StrictLockedV3, StrictLockedV4),
> = ::core::marker::PhantomData;
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for StrictLocked {}
::outbox_runtime::__private::describe_event! {
    { event_type : "strict.locked", formerly : & [], oldest_version : 1u16,
    latest_version : 4u16, compatible_version : < StrictLocked as
    ::outbox_runtime::Payload > ::COMPATIBLE_VERSION, rust_path :
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(StrictLocked)),
    retired : false, redactions : & [], check : | raw | < StrictLocked as
    ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), } schemas : &
    [::outbox_runtime::__private::schema_of:: < StrictLockedV1 >,
    ::outbox_runtime::__private::schema_of:: < StrictLockedV2 >,
    ::outbox_runtime::__private::schema_of:: < StrictLockedV3 >,
    ::outbox_runtime::__private::schema_of:: < StrictLocked >], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< StrictLocked as
    ::outbox_runtime::Payload > ::load(raw)),
}
/// The row.
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "strict")]
pub struct Model;
///The root of the `strict` aggregate, which holds its row and unsaved events.
///
///Generated by `#[aggregate]`. Dereferences to the row's active model.
#[derive(::core::clone::Clone, ::core::fmt::Debug)]
#[must_use = "an aggregate root does nothing until it is saved: call `.save(&db).await?`"]
pub struct Strict {
    __outbox_row: ActiveModel,
    __outbox_state: ::outbox_runtime::RootState<Model>,
}
#[automatically_derived]
impl ::core::ops::Deref for Strict {
    type Target = ActiveModel;
    fn deref(&self) -> &Self::Target {
        &self.__outbox_row
    }
}
#[automatically_derived]
impl ::core::ops::DerefMut for Strict {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.__outbox_row
    }
}
#[automatically_derived]
impl ::core::convert::From<Model> for Strict {
    fn from(model: Model) -> Self {
        Self {
            __outbox_row: ::core::convert::Into::into(model),
            __outbox_state: ::outbox_runtime::RootState::loaded(),
        }
    }
}
#[automatically_derived]
impl ::outbox_runtime::Aggregate for Strict {
    const NAME: &'static str = "strict";
    const SEQUENCE_NAME: &'static str = "strict";
    const __ROOT_NAME: &'static str = ::core::stringify!(Strict);
    type Entity = Entity;
    type Model = Model;
    type Row = ActiveModel;
    fn __parts(&self) -> (&Self::Row, &::outbox_runtime::RootState<Self::Model>) {
        (&self.__outbox_row, &self.__outbox_state)
    }
    fn __parts_mut(
        &mut self,
    ) -> (&mut Self::Row, &mut ::outbox_runtime::RootState<Self::Model>) {
        (&mut self.__outbox_row, &mut self.__outbox_state)
    }
    fn __advance_version(
        row: &mut Self::Row,
        write: ::outbox_runtime::__private::Write,
    ) -> ::core::result::Result<
        ::outbox_runtime::__private::VersionCheck,
        ::outbox_runtime::__private::WriteError,
    > {
        let expected = ::outbox_runtime::__private::next_version(
            &mut row.version,
            write,
        )?;
        ::core::result::Result::Ok(
            ::core::option::Option::Some(
                <Column as ::outbox_runtime::__private::ColumnTrait>::eq(
                    &Column::Version,
                    expected,
                ),
            ),
        )
    }
    async fn __write(
        row: Self::Row,
        write: ::outbox_runtime::__private::Write,
        tx: ::outbox_runtime::__private::ConnectionRef<'_>,
    ) -> ::core::result::Result<
        (Self::Row, Self::Model),
        ::outbox_runtime::__private::WriteError,
    > {
        let mut row = row;
        let version_check = Self::__advance_version(&mut row, write)?;
        ::outbox_runtime::__private::write_row(row, write, version_check, true, tx).await
    }
    async fn __delete(
        row: Self::Row,
        tx: ::outbox_runtime::__private::ConnectionRef<'_>,
    ) -> ::core::result::Result<u64, ::outbox_runtime::__private::WriteError> {
        let expected = ::outbox_runtime::__private::current_version(&row.version)?;
        ::outbox_runtime::__private::delete_row(
                row,
                ::core::option::Option::Some(
                    <Column as ::outbox_runtime::__private::ColumnTrait>::eq(
                        &Column::Version,
                        expected,
                    ),
                ),
                true,
                tx,
            )
            .await
    }
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::AggregateDescriptor { name : "strict", sequence_name : "strict",
    rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(Strict)), }
}
#[automatically_derived]
#[allow(dead_code, unreachable_pub, clippy::all, clippy::pedantic)]
impl Strict {
    /// Creates a root from an active model.
    ///
    /// `save` updates the row if its whole primary key is `Unchanged`, and inserts it otherwise.
    pub fn new(row: impl ::core::convert::Into<ActiveModel>) -> Self {
        Self {
            __outbox_row: row.into(),
            __outbox_state: ::outbox_runtime::RootState::fresh(),
        }
    }
    /// Queues an event. The next `save` or `delete` writes it in the same transaction as the row.
    pub fn emit<__E: ::outbox_runtime::EventOf<Self>>(
        &mut self,
        event: __E,
    ) -> &mut Self {
        self.__outbox_state.emit::<Self, __E>(&event);
        self
    }
    /// Queues an event that is not published before `instant`, by the database clock.
    ///
    /// Later events of this aggregate are delayed too, to preserve their order.
    pub fn emit_at<__E: ::outbox_runtime::EventOf<Self>>(
        &mut self,
        instant: ::outbox_runtime::__private::chrono::DateTime<
            ::outbox_runtime::__private::chrono::Utc,
        >,
        event: __E,
    ) -> &mut Self {
        self.__outbox_state.emit_at::<Self, __E>(instant, &event);
        self
    }
    /// Queues an event that is built from the saved row, including generated keys and column defaults.
    pub fn emit_with<__E: ::outbox_runtime::EventOf<Self>>(
        &mut self,
        build: impl ::core::ops::Fn(
            &Model,
        ) -> __E + ::core::marker::Send + ::core::marker::Sync + 'static,
    ) -> &mut Self {
        self.__outbox_state.emit_with::<Self, __E>(build);
        self
    }
    /// Sets a custom header on the event that was queued last: `root.emit(event).with_header("actor", "ada")`.
    ///
    /// An invalid header makes `save` fail. Logs a warning if no event is queued.
    pub fn with_header(
        &mut self,
        name: impl ::core::convert::Into<::std::string::String>,
        value: impl ::core::convert::Into<::std::string::String>,
    ) -> &mut Self {
        self.__outbox_state.set_header(name.into(), value.into());
        self
    }
    /// Returns the unsaved events in the order they were emitted.
    pub fn pending(&self) -> &[::outbox_runtime::PendingEvent<Model>] {
        self.__outbox_state.pending()
    }
    /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
    pub fn retract(&mut self, event_id: ::outbox_runtime::__private::Uuid) -> bool {
        self.__outbox_state.retract(event_id)
    }
    /// Drops the root, explicitly discarding its unsaved changes and events.
    pub fn discard(mut self) {
        self.__outbox_state.clear();
    }
    /// Writes the row and its queued events atomically.
    ///
    /// Joins `db` if it is a transaction, and starts a new transaction otherwise.
    ///
    /// # Errors
    /// See `SaveError`. On failure the root keeps its changes and events, so the save can be retried.
    pub async fn save<__C: ::outbox_runtime::OutboxConnection>(
        &mut self,
        db: &__C,
    ) -> ::core::result::Result<
        ::outbox_runtime::Saved<Model>,
        ::outbox_runtime::SaveError,
    > {
        ::outbox_runtime::__private::save(self, db).await
    }
    /// Deletes the row and writes the queued events atomically.
    ///
    /// # Errors
    /// See `SaveError`. On failure the root keeps its changes and events.
    pub async fn delete<__C: ::outbox_runtime::OutboxConnection>(
        &mut self,
        db: &__C,
    ) -> ::core::result::Result<::outbox_runtime::Deleted, ::outbox_runtime::SaveError> {
        ::outbox_runtime::__private::delete(self, db).await
    }
    /// Loads the row without locking it. `save` detects concurrent changes through the version column.
    ///
    /// # Errors
    /// Returns `LoadError::NotFound` if the row does not exist.
    pub async fn load<__C: ::outbox_runtime::OutboxConnection>(
        db: &__C,
        id: impl ::core::convert::Into<
            <<Entity as ::outbox_runtime::__private::EntityTrait>::PrimaryKey as ::outbox_runtime::__private::PrimaryKeyTrait>::ValueType,
        > + ::core::marker::Send,
    ) -> ::core::result::Result<Self, ::outbox_runtime::LoadError> {
        ::outbox_runtime::__private::load(db, id).await
    }
    /// Loads the row like `load`, but returns `None` if it does not exist.
    ///
    /// A missing row has no version to check. If two transactions both create it, one fails with a unique
    /// violation, which `transact` does not retry.
    ///
    /// # Errors
    /// Returns `LoadError::Db` if the query fails.
    pub async fn find<__C: ::outbox_runtime::OutboxConnection>(
        db: &__C,
        id: impl ::core::convert::Into<
            <<Entity as ::outbox_runtime::__private::EntityTrait>::PrimaryKey as ::outbox_runtime::__private::PrimaryKeyTrait>::ValueType,
        > + ::core::marker::Send,
    ) -> ::core::result::Result<
        ::core::option::Option<Self>,
        ::outbox_runtime::LoadError,
    > {
        ::outbox_runtime::__private::find(db, id).await
    }
}
#[automatically_derived]
impl ::outbox_runtime::EventOf<Strict> for StrictOpened {}
::outbox_runtime::__private::inventory::submit!(
    ::outbox_runtime::__private::EmittedEvent::of:: < StrictOpened > ()
);
///An event of the `strict` aggregate.
///
///Generated by `#[aggregate]`.
#[derive(::core::fmt::Debug)]
#[allow(dead_code, private_interfaces, clippy::all, clippy::pedantic)]
pub enum StrictEvent {
    ///The `StrictOpened` event.
    StrictOpened(StrictOpened),
    ///The `StrictClosed` event.
    StrictClosed(StrictClosed),
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for StrictEvent {
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <StrictOpened as ::outbox_runtime::Payload>::external_steps(steps);
        <StrictClosed as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<::std::vec::Vec<Self>, ::outbox_runtime::DecodeError> {
        if ::outbox_runtime::__private::has_type(
            raw,
            <StrictOpened as ::outbox_runtime::Payload>::TYPE,
            <StrictOpened as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <StrictOpened as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::StrictOpened(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <StrictClosed as ::outbox_runtime::Payload>::TYPE,
            <StrictClosed as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <StrictClosed as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::StrictClosed(event)]));
        }
        ::core::result::Result::Err(::outbox_runtime::DecodeError::UnknownType {
            event_type: ::core::clone::Clone::clone(&raw.event_type),
        })
    }
}
#[automatically_derived]
impl ::core::convert::From<StrictOpened> for StrictEvent {
    fn from(event: StrictOpened) -> Self {
        Self::StrictOpened(event)
    }
}
#[automatically_derived]
impl ::core::convert::From<StrictClosed> for StrictEvent {
    fn from(event: StrictClosed) -> Self {
        Self::StrictClosed(event)
    }
}
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< StrictOpened as
        ::outbox_runtime::Payload > ::TYPE, < StrictOpened as ::outbox_runtime::Payload >
        ::FORMERLY, < StrictClosed as ::outbox_runtime::Payload > ::TYPE, < StrictClosed
        as ::outbox_runtime::Payload > ::FORMERLY),
        "`StrictOpened` and `StrictClosed` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < StrictEvent as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for StrictSet {
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <StrictOpened as ::outbox_runtime::Payload>::external_steps(steps);
        <StrictClosed as ::outbox_runtime::Payload>::external_steps(steps);
        <StrictToggled as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::RawEvent,
    ) -> ::core::result::Result<::std::vec::Vec<Self>, ::outbox_runtime::DecodeError> {
        if ::outbox_runtime::__private::has_type(
            raw,
            <StrictOpened as ::outbox_runtime::Payload>::TYPE,
            <StrictOpened as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <StrictOpened as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Opened(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <StrictClosed as ::outbox_runtime::Payload>::TYPE,
            <StrictClosed as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <StrictClosed as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::Closed(event)]));
        }
        if ::outbox_runtime::__private::has_type(
            raw,
            <StrictToggled as ::outbox_runtime::Payload>::TYPE,
            <StrictToggled as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            let split: fn(
                StrictToggled,
                &::outbox_runtime::EventContext,
            ) -> ::core::result::Result<
                ::std::vec::Vec<Self>,
                ::outbox_runtime::BoxError,
            > = toggled;
            return split(
                    <StrictToggled as ::outbox_runtime::Payload>::load(raw)?,
                    &raw.context,
                )
                .map_err(|source| {
                    ::outbox_runtime::DecodeError::Upcast {
                        event_type: <StrictToggled as ::outbox_runtime::Payload>::TYPE,
                        from: raw.version,
                        source,
                    }
                });
        }
        ::core::result::Result::Err(::outbox_runtime::DecodeError::UnknownType {
            event_type: ::core::clone::Clone::clone(&raw.event_type),
        })
    }
}
#[automatically_derived]
impl ::core::convert::From<StrictOpened> for StrictSet {
    fn from(event: StrictOpened) -> Self {
        Self::Opened(event)
    }
}
#[automatically_derived]
impl ::core::convert::From<StrictClosed> for StrictSet {
    fn from(event: StrictClosed) -> Self {
        Self::Closed(event)
    }
}
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< StrictOpened as
        ::outbox_runtime::Payload > ::TYPE, < StrictOpened as ::outbox_runtime::Payload >
        ::FORMERLY, < StrictClosed as ::outbox_runtime::Payload > ::TYPE, < StrictClosed
        as ::outbox_runtime::Payload > ::FORMERLY),
        "`StrictOpened` and `StrictClosed` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
const _: () = {
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< StrictOpened as
        ::outbox_runtime::Payload > ::TYPE, < StrictOpened as ::outbox_runtime::Payload >
        ::FORMERLY, < StrictToggled as ::outbox_runtime::Payload > ::TYPE, <
        StrictToggled as ::outbox_runtime::Payload > ::FORMERLY),
        "`StrictOpened` and `StrictToggled` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
    ::core::assert!(
        ! ::outbox_runtime::__private::names_overlap(< StrictClosed as
        ::outbox_runtime::Payload > ::TYPE, < StrictClosed as ::outbox_runtime::Payload >
        ::FORMERLY, < StrictToggled as ::outbox_runtime::Payload > ::TYPE, <
        StrictToggled as ::outbox_runtime::Payload > ::FORMERLY),
        "`StrictClosed` and `StrictToggled` share a `type` or `formerly` name, so decoding is ambiguous; remove one from this set, or keep the name only on the event that was stored under it"
    );
};
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < StrictSet as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
