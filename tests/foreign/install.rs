//! Shell commands that install a library in the current folder. `$SOURCES` is the suite's folder.

/// Downloads jetcd, and writes the file `classpath`.
pub const JETCD: &str = r#"mvn -q -B -f "$SOURCES/java/pom.xml" exec:exec -Dexec.executable=echo \
    -Dexec.args=%classpath -Dexec.outputFile="$PWD/classpath""#;

/// The library's generated code and its lock do not work with later protobuf and tenacity.
pub const PYTHON_ETCD3: &str = "python3 -m pip install -q --no-compile --target . \
    etcd3==0.12.0 grpcio==1.86.1 protobuf==3.20.3 tenacity==6.3.1";

pub const ETCD3GW: &str = "python3 -m pip install -q --no-compile --target . etcd3gw==2.8.0";

/// Also copies the programs, because Node looks for packages beside them.
pub const NODE_ETCD3: &str = r#"
    npm install --silent --no-audit --prefix . etcd3@1.1.2 @grpc/grpc-js@1.14.7
    cp "$SOURCES"/node/*.mjs ."#;
