;; The probe, which lib.rs documents. lib.rs replaces the names in braces, and turns a verb in backquotes into a test.
;;
;; Memory: results of exports at 0, results of imports at 16, digits below 64, constants from 64, the heap from 1024.
(module
  (import "lockstep:machine/host@0.1.0" "get" (func $get (param i32 i32 i32)))
  (import "lockstep:machine/host@0.1.0" "put" (func $put (param i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.1.0" "delete" (func $delete (param i32 i32)))
  (import "lockstep:machine/host@0.1.0" "scan" (func $scan (param i32 i32 i32 i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.1.0" "emit" (func $emit (param i32 i32 i32 i32)))
  (import "lockstep:machine/host@0.1.0" "set-timer" (func $set-timer (param i32 i32 i64)))
  (import "lockstep:machine/host@0.1.0" "cancel-timer" (func $cancel-timer (param i32 i32)))
  (import "lockstep:machine/host@0.1.0" "log" (func $log (param i32 i32)))
  (import "lockstep:machine/host@0.1.0" "abort" (func $abort (param i32 i32)))

  (memory (export "memory") 1)
  (data (i32.const 64) "counter")
  (data (i32.const 72) "ok")
  (data (i32.const 80) "not found")
  (data (i32.const 96) "unknown verb")
  (data (i32.const 112) "timer")
  (data (i32.const 120) "migrated")
  (data (i32.const 128) "migration refused")

  (global $heap (mut i32) (i32.const 1024))
  (global $count (mut i64) (i64.const 0))
  ;; The part of the request that has not been parsed.
  (global $at (mut i32) (i32.const 0))
  (global $end (mut i32) (i32.const 0))

  (func $allocate (param $size i32) (result i32)
    (local $missing i32)
    (global.get $heap)
    (global.set $heap (i32.and (i32.add (i32.add (global.get $heap) (local.get $size)) (i32.const 7)) (i32.const -8)))
    (local.set $missing (i32.sub (i32.add (i32.shr_u (global.get $heap) (i32.const 16)) (i32.const 1)) (memory.size)))
    (if (i32.gt_s (local.get $missing) (i32.const 0)) (then (drop (memory.grow (local.get $missing))))))
  (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (call $allocate (local.get 3)))
  (func (export "cabi_post_apply") (export "cabi_post_query") (export "cabi_post_on-timer") (param i32)
    (global.set $heap (i32.const 1024)))

  (func $result (param $at i32) (param $size i32) (param $failed i32) (result i32)
    (i32.store (i32.const 0) (local.get $failed))
    (i32.store (i32.const 4) (local.get $at))
    (i32.store (i32.const 8) (local.get $size))
    (i32.const 0))
  (func $reply (param i32 i32) (result i32) (call $result (local.get 0) (local.get 1) (i32.const 0)))
  (func $error (param i32 i32) (result i32) (call $result (local.get 0) (local.get 1) (i32.const 1)))
  (func $ok (result i32) (call $reply (i32.const 72) (i32.const 2)))
  (func $reply-number (param i64) (result i32) (call $reply (call $format (local.get 0))))

  (func $format (param $number i64) (result i32 i32)
    (local $at i32)
    (local.set $at (i32.const 64))
    (loop $digit
      (local.set $at (i32.sub (local.get $at) (i32.const 1)))
      (i64.store8 (local.get $at) (i64.add (i64.rem_u (local.get $number) (i64.const 10)) (i64.const 48)))
      (br_if $digit (i64.ne (local.tee $number (i64.div_u (local.get $number) (i64.const 10))) (i64.const 0))))
    (local.get $at)
    (i32.sub (i32.const 64) (local.get $at)))

  (func $parse (param $at i32) (param $size i32) (result i64)
    (local $number i64)
    (loop $digit
      (if (local.get $size) (then
        (local.set $number
          (i64.add (i64.mul (local.get $number) (i64.const 10)) (i64.sub (i64.load8_u (local.get $at)) (i64.const 48))))
        (local.set $at (i32.add (local.get $at) (i32.const 1)))
        (local.set $size (i32.sub (local.get $size) (i32.const 1)))
        (br $digit))))
    (local.get $number))

  ;; Takes the request's next word.
  (func $word (result i32 i32)
    (local $start i32)
    (local.set $start (global.get $at))
    (loop $byte
      (if (i32.lt_u (global.get $at) (global.get $end)) (then
        (global.set $at (i32.add (global.get $at) (i32.const 1)))
        (br_if $byte (i32.ne (i32.load8_u (i32.sub (global.get $at) (i32.const 1))) (i32.const 32)))
        (return (local.get $start) (i32.sub (i32.sub (global.get $at) (local.get $start)) (i32.const 1))))))
    (local.get $start)
    (i32.sub (global.get $at) (local.get $start)))
  (func $rest (result i32 i32) (global.get $at) (i32.sub (global.get $end) (global.get $at)))
  (func $number (result i64) (call $parse (call $word)))
  (func $bytes (param $size i32) (result i32 i32)
    (local $at i32)
    (memory.fill (local.tee $at (call $allocate (local.get $size))) (i32.const 120) (local.get $size))
    (local.get $at)
    (local.get $size))

  ;; Returns the first eight bytes of a word.
  (func $pack (param $at i32) (param $size i32) (result i64)
    (if (i32.ge_u (local.get $size) (i32.const 8)) (then (return (i64.load (local.get $at)))))
    (i64.and
      (i64.load (local.get $at))
      (i64.sub (i64.shl (i64.const 1) (i64.extend_i32_u (i32.shl (local.get $size) (i32.const 3)))) (i64.const 1))))

  (func $found (result i32 i32) (i32.load (i32.const 20)) (i32.load (i32.const 24)))
  (func $count (result i64)
    (call $get (i32.const 64) (i32.const 7) (i32.const 16))
    (if (result i64) (i32.load8_u (i32.const 16)) (then (call $parse (call $found))) (else (i64.const 0))))
  (func $increment (result i64)
    (if (i32.eqz (i32.const {counts-in-global})) (then (global.set $count (call $count))))
    (global.set $count (i64.add (global.get $count) (i64.const 1)))
    (call $put (i32.const 64) (i32.const 7) (call $format (global.get $count)))
    (global.get $count))

  ;; Copies the list that $list points to, and a separator, to $to. Returns the end of the copy.
  (func $append (param $to i32) (param $list i32) (param $separator i32) (result i32)
    (memory.copy (local.get $to) (i32.load (local.get $list)) (i32.load offset=4 (local.get $list)))
    (i32.store8 (local.tee $to (i32.add (local.get $to) (i32.load offset=4 (local.get $list)))) (local.get $separator))
    (i32.add (local.get $to) (i32.const 1)))
  (func $list (result i32)
    (local $limit i32) (local $entry i32) (local $left i32) (local $start i32) (local $to i32)
    (call $word)
    (local.set $limit (i32.wrap_i64 (call $number)))
    (call $scan (i32.lt_u (global.get $at) (global.get $end)) (call $rest) (local.get $limit) (i32.const 16))
    (local.set $entry (i32.load (i32.const 16)))
    (local.set $left (i32.load (i32.const 20)))
    (local.set $to (local.tee $start (call $allocate (global.get $heap))))
    (loop $next
      (if (local.get $left) (then
        (local.set $to (call $append (local.get $to) (local.get $entry) (i32.const 61)))
        (local.set $to (call $append (local.get $to) (i32.add (local.get $entry) (i32.const 8)) (i32.const 59)))
        (local.set $entry (i32.add (local.get $entry) (i32.const 16)))
        (local.set $left (i32.sub (local.get $left) (i32.const 1)))
        (br $next))))
    (call $reply (local.get $start) (i32.sub (local.get $to) (local.get $start))))

  (func $spin (param $turns i64)
    (loop $turn (br_if $turn (i64.gt_s (local.tee $turns (i64.sub (local.get $turns) (i64.const 1))) (i64.const 0)))))
  (func $recurse (call $recurse))
  (func $flood
    (local $at i32)
    (local.set $at (call $allocate (i32.const 65536)))
    (loop $again (call $put (i32.const 72) (i32.const 2) (local.get $at) (i32.const 65536)) (br $again)))

  (func $serve (param $sequence i64) (param $time i64) (param $seed i64) (param $version i64)
    (param $at i32) (param $size i32) (param $writable i32) (result i32)
    (local $verb i64) (local $zero f32)
    (global.set $at (local.get $at))
    (global.set $end (i32.add (local.get $at) (local.get $size)))
    (local.set $verb (call $pack (call $word)))
    (if `increment` (then (return (call $reply-number (call $increment)))))
    (if `count` (then (return (call $reply-number (call $count)))))
    (if `put` (then (call $put (call $word) (call $rest)) (return (call $ok))))
    (if `delete` (then (call $delete (call $rest)) (return (call $ok))))
    (if `fill` (then (call $put (call $word) (call $bytes (i32.wrap_i64 (call $number)))) (return (call $ok))))
    (if `get` (then
      (call $get (call $rest) (i32.const 16))
      (if (i32.load8_u (i32.const 16)) (then (return (call $reply (call $found)))))
      (return (call $error (i32.const 80) (i32.const 9)))))
    (if `scan` (then (return (call $list))))
    (if `emit` (then (call $emit (call $word) (call $rest)) (return (call $ok))))
    (if `timer` (then (call $set-timer (call $word) (call $number)) (return (call $ok))))
    (if `cancel` (then (call $cancel-timer (call $rest)) (return (call $ok))))
    (if `log` (then (call $log (call $rest)) (return (call $ok))))
    (if `spin` (then (call $spin (call $number)) (return (call $ok))))
    (if `echo` (then (return (call $reply (call $rest)))))
    (if `reply` (then (return (call $reply (call $bytes (i32.wrap_i64 (call $number)))))))
    (if `variant` (then (return (call $reply-number (i64.const {variant})))))
    (if `version` (then (return (call $reply-number (local.get $version)))))
    (if `sequence` (then (return (call $reply-number (local.get $sequence)))))
    (if `time` (then (return (call $reply-number (local.get $time)))))
    (if `seed` (then (return (call $reply-number (local.get $seed)))))
    (if `nan` (then
      ;; The compiler cannot know that this value is zero.
      (local.set $zero (f32.load (i32.const 512)))
      (return (call $reply-number
        (i64.extend_i32_u (i32.reinterpret_f32 (f32.div (local.get $zero) (local.get $zero))))))))

    (if (local.get $writable) (then (drop (call $increment))))
    (if `reject` (then (return (call $error (call $rest)))))
    (if `abort` (then (call $abort (call $rest))))
    (if `trap` (then unreachable))
    (if `loop` (then (loop $forever (br $forever))))
    (if `recurse` (then (call $recurse)))
    (if `grow` (then (loop $more (drop (memory.grow (i32.const 16))) (br $more))))
    (if `flood` (then (call $flood)))
    (call $error (i32.const 96) (i32.const 12)))

  (func (export "apply") (param i64 i64 i64 i64 i32 i32) (result i32)
    (call $serve (local.get 0) (local.get 1) (local.get 2) (local.get 3) (local.get 4) (local.get 5) (i32.const 1)))
  (func (export "query") (param i64 i64 i64 i64 i32 i32) (result i32)
    (call $serve (local.get 0) (local.get 1) (local.get 2) (local.get 3) (local.get 4) (local.get 5) (i32.const 0)))

  (func (export "on-timer") (param i64 i64 i64 i64) (param $at i32) (param $size i32) (result i32)
    (local $verb i64)
    (call $emit (i32.const 112) (i32.const 5) (local.get $at) (local.get $size))
    (local.set $verb (call $pack (local.get $at) (local.get $size)))
    (call $result (local.get $at) (local.get $size) `fail`))

  (func $mark (call $put (i32.const 120) (i32.const 8) (call $format (i64.const {variant}))))
  (func (export "migrate") (param i64 i64 i64 i64) (result i32)
    {migration}
    (call $ok)))
