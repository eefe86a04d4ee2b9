  ;; The indexes and schedules of version 0.3.0 of the world, for an application whose text lib.rs puts in place of the
  ;; placeholder.
  (import "lockstep:machine/host@0.3.0" "scan-back" (func $scan-back (param i32 i32 i32 i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "declare-indexes" (func $declare-indexes (param i32 i32)))
  (import "lockstep:machine/host@0.3.0" "search" (func $search (param i32 i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "set-schedule" (func $set-schedule (param i32 i32 i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "cancel-schedule" (func $cancel-schedule (param i32 i32)))
  {application}
  (data (i32.const 640) "{\"price\":{\"prefix\":\"s/\",\"fields\":[\"price\"]}}")
  (func $declare (call $declare-indexes (i32.const 640) (i32.const 44)))

  (func $entries (result i32)
    (local $entry i32) (local $left i32) (local $start i32) (local $to i32)
    (local.set $entry (i32.load (i32.const 16)))
    (local.set $left (i32.load (i32.const 20)))
    (local.set $to (local.tee $start (call $allocate (global.get $heap))))
    (loop $next
      (if (local.get $left) (then
        (local.set $to (call $append (local.get $to) (local.get $entry) (i32.const 59)))
        (local.set $entry (i32.add (local.get $entry) (i32.const 16)))
        (local.set $left (i32.sub (local.get $left) (i32.const 1)))
        (br $next))))
    (call $reply (local.get $start) (i32.sub (local.get $to) (local.get $start))))
  (func $list-back (result i32)
    (local $limit i32)
    (call $word)
    (local.set $limit (i32.wrap_i64 (call $number)))
    (call $scan-back (i32.lt_u (global.get $at) (global.get $end)) (call $rest) (local.get $limit) (i32.const 16))
    (call $entries))
  (func $schedule
    (local $zone i32) (local $size i32)
    (call $word)
    (call $word)
    (local.set $size)
    (local.set $zone)
    (call $set-schedule (call $rest) (local.get $zone) (local.get $size)))

  ;; Returns whether it has served the verb.
  (func $indexes (param $verb i64) (result i32)
    (block $served (result i32)
      (if `back` (then (br $served (call $list-back))))
      (if `search` (then (call $search (call $word) (call $rest) (i32.const 16)) (br $served (call $entries))))
      (if `declare` (then (call $declare-indexes (call $rest)) (br $served (call $ok))))
      (if `schedule` (then (call $schedule) (br $served (call $ok))))
      (if `unschedule` (then (call $cancel-schedule (call $rest)) (br $served (call $ok))))
      (return (i32.const 0)))
    (i32.eqz))
