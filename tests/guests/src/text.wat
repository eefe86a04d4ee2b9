  ;; The conversions of version 0.3.0 of the world, for an application whose text lib.rs puts in place of the placeholder.
  (import "lockstep:machine/host@0.3.0" "encode-utf8" (func $encode-utf8 (param i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "decode-utf8" (func $decode-utf8 (param i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "decode-json" (func $decode-json (param i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "get-json" (func $get-json (param i32 i32 i32)))
  (import "lockstep:machine/host@0.3.0" "put-text" (func $put-text (param i32 i32 i32 i32)))
  {application}
  (func $reply-option (result i32)
    (if (result i32) (i32.load8_u (i32.const 16))
      (then (call $reply (call $found)))
      (else (call $error (i32.const 80) (i32.const 9)))))

  ;; Returns whether it has served the verb. A result without an option goes where `$found` looks.
  (func $text (param $verb i64) (result i32)
    (block $served (result i32)
      (if `encode` (then (call $encode-utf8 (call $rest) (i32.const 20)) (br $served (call $reply (call $found)))))
      (if `decode` (then (call $decode-utf8 (call $rest) (i32.const 16)) (br $served (call $reply-option))))
      (if `json` (then (call $decode-json (call $rest) (i32.const 20)) (br $served (call $reply (call $found)))))
      (if `getjson` (then (call $get-json (call $rest) (i32.const 16)) (br $served (call $reply-option))))
      (if `puttext` (then (call $put-text (call $word) (call $rest)) (br $served (call $ok))))
      (return (i32.const 0)))
    (i32.eqz))
