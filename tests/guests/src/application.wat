  ;; What an application adds to the probe. lib.rs puts it after the probe's imports.
  (import "lockstep:machine/host@0.2.0" "caller" (func $caller (param i32)))
  (import "lockstep:machine/host@0.2.0" "send"
    (func $send (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i64)))
  (import "lockstep:machine/host@0.2.0" "start-backfill" (func $start-backfill (param i32 i32 i32 i32)))

  ;; Two lists are assembled at 192.
  (data (i32.const 160) "POSTanswerbrokenbackfill")
  (data (i32.const 256) "{\"calls\":{\"add\":{\"request\":{\"type\":\"object\"}}}}")

  ;; Takes the next word, of which a hyphen stands for an empty one.
  (func $optional (result i32 i32)
    (local $at i32) (local $size i32) (local $verb i64)
    (call $word) (local.set $size) (local.set $at)
    (local.set $verb (call $pack (local.get $at) (local.get $size)))
    (local.get $at)
    (select (i32.const 0) (local.get $size) `-`))
  (func $pair (param i32 i32 i32 i32)
    (i32.store (i32.const 192) (local.get 0)) (i32.store (i32.const 196) (local.get 1))
    (i32.store (i32.const 200) (local.get 2)) (i32.store (i32.const 204) (local.get 3)))
  ;; Returns the two lists with a space between them.
  (func $joined (result i32 i32)
    (local $size i32) (local $at i32)
    (local.set $size (i32.add (i32.add (i32.load (i32.const 196)) (i32.load (i32.const 204))) (i32.const 1)))
    (local.set $at (call $allocate (i32.add (local.get $size) (i32.const 1))))
    (drop (call $append (call $append (local.get $at) (i32.const 192) (i32.const 32)) (i32.const 200) (i32.const 0)))
    (local.get $at)
    (local.get $size))
  (func $join (param i32 i32 i32 i32) (result i32 i32)
    (call $pair (local.get 0) (local.get 1) (local.get 2) (local.get 3))
    (call $joined))

  (func $post (param $headers i32) (result i32)
    (local $key i32) (local $size i32)
    (call $word) (i32.const 160) (i32.const 4) (call $optional) (i32.const 192) (local.get $headers)
    (call $optional) (local.set $size) (local.set $key)
    (call $reply-number (call $send (call $rest) (local.get $key) (local.get $size) (local.get $key) (local.get $size))))

  ;; Returns whether it has served the verb.
  (func $application (param $verb i64) (result i32)
    (block $served (result i32)
      (if `caller` (then (call $caller (i32.const 192)) (br $served (call $reply (call $joined)))))
      (if `send` (then (br $served (call $post (i32.const 0)))))
      (if `header` (then (call $pair (call $word) (call $word)) (br $served (call $post (i32.const 1)))))
      (if `backfill` (then (call $start-backfill (call $word) (call $rest)) (br $served (call $ok))))
      (return (i32.const 0)))
    (i32.eqz))

  (func $is-broken (result i32) (call $get (i32.const 170) (i32.const 6) (i32.const 16)) (i32.load8_u (i32.const 16)))
  (func (export "cabi_post_on-answer") (export "cabi_post_backfill") (param i32) (global.set $heap (i32.const 1024)))

  (func (export "on-answer") (param i64 i64 i64 i64) (param $id i64) (param i32 i32 i32 i32) (param $status i32)
    (param i32 i32) (param $body i32) (param $body-size i32) (param $failure i32) (param $failure-size i32) (result i32)
    (local $at i32) (local $size i32)
    (drop (call $increment))
    (call $join
      (call $format (i64.extend_i32_u (local.get $status)))
      (select (local.get $body) (local.get $failure) (local.get $status))
      (select (local.get $body-size) (local.get $failure-size) (local.get $status)))
    (local.set $size) (local.set $at)
    (call $emit (i32.const 164) (i32.const 6) (call $join (call $format (local.get $id)) (local.get $at) (local.get $size)))
    (call $result (i32.const 170) (i32.const 6) (call $is-broken)))

  (func (export "backfill") (param i64 i64 i64 i64) (param $name i32) (param $size i32) (param $has-entry i32)
    (param $key i32) (param $key-size i32) (param $value i32) (param $value-size i32) (result i32)
    (if (local.get $has-entry)
      (then (call $put (local.get $key) (local.get $key-size)
        (call $join (local.get $value) (local.get $value-size) (local.get $name) (local.get $size))))
      (else (call $emit (i32.const 176) (i32.const 8) (local.get $name) (local.get $size))))
    (call $result (i32.const 170) (i32.const 6) (call $is-broken)))

  (func (export "describe") (param i64 i64 i64 i64) (result i32) (call $reply (i32.const 256) (i32.const 47)))
