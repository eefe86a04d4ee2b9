;; The part of WASI preview 1 that Go's runtime needs, without access to anything outside the instance.
;; The build script wraps this in a module. stub.rs names the host interface, and adds the other functions that a
;; program imports.

(import "env" "memory" (memory 0))
(import "{host}" "log" (func $log (param i32 i32)))
(import "{host}" "abort" (func $abort (param i32 i32)))

(global $wall_clock (mut i64) (i64.const 0))
;; Go's runtime refuses a monotonic clock that reads zero.
(global $monotonic_clock (mut i64) (i64.const 1))
(global $random (mut i64) (i64.const 0))

;; The SDK calls this function, which is not part of WASI, at the start of each call.
(func (export "lockstep_begin_call") (param $time_ms i64) (param $seed i64)
  (global.set $wall_clock (i64.mul (local.get $time_ms) (i64.const 1000000)))
  ;; The inverted seed keeps this sequence apart from the context's.
  (global.set $random (i64.xor (local.get $seed) (i64.const -1))))

(func (export "clock_time_get") (param $clock i32) (param $precision i64) (param $out i32) (result i32)
  (i64.store (local.get $out) (select (global.get $monotonic_clock) (global.get $wall_clock) (local.get $clock)))
  (i32.const 0))

;; A sleep returns at once, and advances the monotonic clock by the first subscription's timeout.
(func (export "poll_oneoff") (param $in i32) (param $out i32) (param $count i32) (param $events i32) (result i32)
  (global.set $monotonic_clock (i64.add (global.get $monotonic_clock) (i64.load offset=24 (local.get $in))))
  (i32.store (local.get $events) (i32.const 0))
  (i32.const 0))

;; Each byte is the top byte of a SplitMix64 output.
(func (export "random_get") (param $out i32) (param $length i32) (result i32)
  (local $z i64)
  (loop $next
    (if (local.get $length) (then
      (global.set $random (local.tee $z (i64.add (global.get $random) (i64.const 0x9e3779b97f4a7c15))))
      (local.set $z
        (i64.mul (i64.xor (local.get $z) (i64.shr_u (local.get $z) (i64.const 30))) (i64.const 0xbf58476d1ce4e5b9)))
      (local.set $z
        (i64.mul (i64.xor (local.get $z) (i64.shr_u (local.get $z) (i64.const 27))) (i64.const 0x94d049bb133111eb)))
      (local.set $length (i32.sub (local.get $length) (i32.const 1)))
      (i64.store8 (i32.add (local.get $out) (local.get $length)) (i64.shr_u (local.get $z) (i64.const 56)))
      (br $next))))
  (i32.const 0))

;; Output goes to the log, without its final newline. Go writes one buffer at a time.
(func (export "fd_write") (param $fd i32) (param $buffers i32) (param $count i32) (param $written i32) (result i32)
  (local $text i32) (local $length i32)
  (local.set $text (i32.load (local.get $buffers)))
  (local.set $length (i32.load offset=4 (local.get $buffers)))
  (i32.store (local.get $written) (local.get $length))
  (if (local.get $length) (then
    (local.set $length (i32.sub (local.get $length)
      (i32.eq (i32.load8_u (i32.add (local.get $text) (i32.sub (local.get $length) (i32.const 1)))) (i32.const 10))))))
  (if (local.get $length) (then (call $log (local.get $text) (local.get $length))))
  (i32.const 0))

;; The stub has no memory of its own. It writes its message over the start of the program's, which is no longer needed.
(func (export "proc_exit") (param $code i32)
  (i64.store (i32.const 0) (i64.const 0x676f727020656874))  ;; "the prog"
  (i64.store (i32.const 8) (i64.const 0x74697865206d6172))  ;; "ram exit"
  (i32.store16 (i32.const 16) (i32.const 0x6465))           ;; "ed"
  (call $abort (i32.const 0) (i32.const 18))
  (unreachable))

(func (export "args_sizes_get") (export "environ_sizes_get") (param $count i32) (param $size i32) (result i32)
  (i32.store (local.get $count) (i32.const 0))
  (i32.store (local.get $size) (i32.const 0))
  (i32.const 0))

(func (export "args_get") (export "environ_get") (param i32 i32) (result i32) (i32.const 0))

(func (export "sched_yield") (result i32) (i32.const 0))
