  ;; What version 0.3.0 of the world adds to an application, whose text lib.rs puts in place of the placeholder.
  (import "lockstep:machine/host@0.3.0" "set-deadline" (func $set-deadline (param i64 i64)))
  (import "lockstep:machine/host@0.3.0" "cancel-message" (func $cancel-message (param i64)))
  (import "lockstep:machine/host@0.3.0" "answer-details" (func $answer-details (param i32)))
  {application}
  (func $and (param i32 i32 i32) (result i32 i32)
    (call $join (local.get 0) (local.get 1) (call $format (i64.extend_i32_u (local.get 2)))))
  ;; Appends the details, which it keeps at 208.
  (func $details (param i32 i32) (result i32 i32)
    (call $answer-details (i32.const 208))
    (call $and (local.get 0) (local.get 1) (i32.load (i32.const 208)))
    (call $and (i32.load8_u (i32.const 212)))
    (call $and (i32.load16_u (i32.const 214))))

  ;; Returns whether it has served the verb.
  (func $deadlines (param $verb i64) (result i32)
    (block $served (result i32)
      (if `deadline` (then
        (call $set-deadline (call $parse (call $word)) (call $parse (call $word)))
        (br $served (call $ok))))
      (if `stop` (then (call $cancel-message (call $parse (call $word))) (br $served (call $ok))))
      (if `details` (then (br $served (call $reply (call $details (i32.const 72) (i32.const 2))))))
      (return (i32.const 0)))
    (i32.eqz))
