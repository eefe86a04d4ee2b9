module lockstep.dev/lockstep

go 1.24
